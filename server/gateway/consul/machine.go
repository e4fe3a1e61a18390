package consul

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"net"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// machine is a host on which callers run. Consul has an agent on each machine; in kvd, any node acts as the agent of the
// caller's machine.
type machine struct{ name, addr string }

// callerMachine returns the machine that sent the request. If a node runs there, it returns that node's name and address,
// and prefers this node if there are several.
func (c *call) callerMachine() machine {
	host, _, _ := net.SplitHostPort(c.request.RemoteAddr)
	caller := machine{name: host, addr: host}
	for _, n := range c.node.Map().GetNodes() {
		m := machineOfNode(n)
		isThisNode := n.Id == c.node.Name()
		switch {
		case isThisNode && (m.addr == host || isLoopback(c.request.RemoteAddr)):
			return m
		case m.addr == host:
			caller = m
		}
	}
	return caller
}

// isNode reports whether a machine is a node of the cluster.
func (s *Server) isNode(name string) bool {
	return slices.ContainsFunc(s.node.Map().GetNodes(), func(n *kvdpb.Node) bool { return n.Id == name })
}

func machineOfNode(n *kvdpb.Node) machine {
	host, _, _ := net.SplitHostPort(n.ClientAddr)
	return machine{name: n.Id, addr: host}
}

// id returns a UUID that depends only on the name.
func (m machine) id() string {
	sum := sha256.Sum256([]byte(m.name))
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
