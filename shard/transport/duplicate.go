package transport

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// Cloning a host or copying a data directory can leave two processes running as the same node. Each process picks a random
// nonce at startup (Peer.processNonce) and sends it in the handshake. A node that connects with a new nonce has either
// restarted or is running twice.
//
// A live process sends a frame on every connection each pingInterval, so a frame from the earlier process proves that it
// is still alive. An open connection proves nothing, because it also looks open after the remote host has lost power.
const (
	// A message only proves that its sender is alive if it arrives more than aliveAfter after the new connection. Earlier
	// messages may have been in flight when the sender exited.
	aliveAfter = pingInterval / 2
	// duplicateTimeout limits the wait for such a message. It is shorter than handshakeTimeout.
	duplicateTimeout = pingInterval + aliveAfter + pingInterval/10
	// duplicateCheck is how often to check for such a message.
	duplicateCheck = 10 * time.Millisecond
)

// errReplaced closes the connections of a process that was replaced by another process of the same node.
var errReplaced = errors.New("replaced by another process of the same node")

// addConn adds an established connection, and returns the function that removes it.
func (p *peer) addConn(c *conn) (remove func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.conns == nil {
		p.conns = make(map[*conn]struct{})
	}
	p.conns[c] = struct{}{}
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.conns, c)
	}
}

// otherProcesses returns the peer's connections whose process has a different nonce.
func (p *peer) otherProcesses(nonce uint64) (conns []*conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns { // any order: the callers treat the result as a set
		if c.peerInfo.processNonce != nonce {
			conns = append(conns, c)
		}
	}
	return conns
}

// isOlderThan reports whether a has priority over b, another process of the same node. The earlier start wins; within one
// second, the smaller nonce wins. Connection order is ignored, because all nodes must reach the same decision.
func (a *Peer) isOlderThan(b *Peer) bool {
	if d := a.began.Sub(b.began); d.Abs() > time.Second {
		return d < 0
	}
	return a.processNonce < b.processNonce
}

// findDuplicate is peer.findDuplicate for a node that may not be a peer yet.
func (t *Transport) findDuplicate(newcomer Peer, class connClass) (addr string) {
	t.mu.Lock()
	p := t.peers[newcomer.Node]
	t.mu.Unlock()
	if p == nil {
		return ""
	}
	return p.findDuplicate(newcomer, class == classJoin)
}

// findDuplicate returns the address of another running process of the same node if that has priority over the newcomer.
// Otherwise it returns "", and closes the connections of all other processes of the node.
//
// If joining is set, the newcomer only sends a join request (classJoin). In that case any running process has priority,
// and no connection is closed. If such a newcomer already belongs to a cluster, processes with a different data directory
// are ignored, so that it gets the response telling it that it has been replaced.
func (p *peer) findDuplicate(newcomer Peer, joining bool) (addr string) {
	start := time.Since(p.transport.began)
	for {
		rivals := p.otherProcesses(newcomer.processNonce)
		if joining && newcomer.ClusterID != "" {
			rivals = slices.DeleteFunc(rivals, func(c *conn) bool { return c.peerInfo.Incarnation != newcomer.Incarnation })
		}

		running := false
		for _, c := range rivals {
			if time.Duration(c.lastReceived.Load()) < start+aliveAfter {
				continue
			}
			running = true
			if joining || c.peerInfo.isOlderThan(&newcomer) {
				return cmp.Or(c.peerInfo.Address, c.netConn.RemoteAddr().String())
			}
		}

		decided := len(rivals) == 0 || running
		if decided || time.Since(p.transport.began) > start+duplicateTimeout {
			for _, c := range rivals {
				if !joining {
					c.fail(errReplaced)
				}
			}
			return ""
		}

		if notify.Pause(p.transport.ctx, duplicateCheck) != nil {
			return ""
		}
	}
}
