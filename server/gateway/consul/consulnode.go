package consul

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"net"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// consulNode identifies a catalog node: a host on which Consul clients run, which need not run kvd. Consul has an agent on
// each host; in kvd, any cluster node acts as the agent of the caller's host.
type consulNode struct{ name, addr string }

// callerNode returns the host that sent the request. If a kvd node runs there, it returns that node's name and address,
// and prefers this node if there are several.
func (c *call) callerNode() consulNode {
	host, _, _ := net.SplitHostPort(c.request.RemoteAddr)
	caller := consulNode{name: host, addr: host}
	for _, n := range c.node.Map().GetNodes() {
		candidate := consulNodeOf(n)
		isThisNode := n.Id == c.node.Name()
		switch {
		case isThisNode && (candidate.addr == host || isLoopback(c.request.RemoteAddr)):
			return candidate
		case candidate.addr == host:
			caller = candidate
		}
	}
	return caller
}

// isNode reports whether a catalog node is a kvd node.
func (s *Server) isNode(name string) bool {
	return slices.ContainsFunc(s.node.Map().GetNodes(), func(n *kvdpb.Node) bool { return n.Id == name })
}

func consulNodeOf(n *kvdpb.Node) consulNode {
	host, _, _ := net.SplitHostPort(n.ClientAddr)
	return consulNode{name: n.Id, addr: host}
}

// id returns a UUID that depends only on the name.
func (n consulNode) id() string {
	sum := sha256.Sum256([]byte(n.name))
	return uuid([16]byte(sum[:]))
}

// newUUID returns a random UUID.
func newUUID() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // it never fails
	return uuid(b)
}

func uuid(b [16]byte) string {
	b[6] = b[6]&0x0f | 0x40 // version 4
	b[8] = b[8]&0x3f | 0x80 // RFC 4122 variant
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
