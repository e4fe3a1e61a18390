package transport

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

// After a host was cloned, or a data directory copied, two processes may run as the same node. Each process draws a random
// number when it starts (Peer.processNonce), and sends it in the handshake. If a node connects with a different number
// than before, it was either restarted or runs twice. Each running process sends a frame on each connection every
// pingInterval. So the earlier process still runs if a frame arrives from it. Open connections prove nothing, because they
// also look open after the remote host has lost power.
const (
	// A message proves that its sender runs if it arrives more than aliveAfter after the new connection. Earlier ones may have
	// been in flight when the sender ended.
	aliveAfter = pingInterval / 2
	// duplicateTimeout limits the wait for such a message. It is shorter than handshakeTimeout.
	duplicateTimeout = pingInterval + aliveAfter + pingInterval/10
	// duplicateCheck is how often to check for such a message.
	duplicateCheck = 10 * time.Millisecond
)

// errReplaced closes the connections of a process when another one of the node has replaced it.
var errReplaced = errors.New("replaced by another process of the same node")

// addConn adds an established connection, and returns the function that removes it.
func (p *peer) addConn(c *conn) (leave func()) {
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

// otherProcesses returns the connections of other processes of the node.
func (p *peer) otherProcesses(process uint64) (otherProcesses []*conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns { // any order: all of them
		if c.peerInfo.processNonce != process {
			otherProcesses = append(otherProcesses, c)
		}
	}
	return otherProcesses
}

// isOlderThan reports whether a has priority over b, a second process of the same node: it started first or, within the same
// second, has the smaller number. All nodes must decide alike, so it does not matter which one connected to them first.
func (a *Peer) isOlderThan(b *Peer) bool {
	if d := a.began.Sub(b.began); d.Abs() > time.Second {
		return d < 0
	}
	return a.processNonce < b.processNonce
}

// findDuplicate is peer.findDuplicate for a node that may not be a peer yet.
func (t *Transport) findDuplicate(newcomer Peer, l connClass) (addr string) {
	t.mu.Lock()
	p := t.peers[newcomer.Node]
	t.mu.Unlock()
	if p == nil {
		return ""
	}
	return p.findDuplicate(newcomer, l == classJoin)
}

// findDuplicate returns the address of another running process of the same node if that has priority over the newcomer.
// Otherwise it returns "", and closes the connections of all other processes of the node.
//
// If joining is set, the newcomer only sends a join request (classJoin). Then any running process has priority, and no
// connection is closed. If the newcomer already belongs to a cluster, processes with another data directory do not count:
// it has to get a response, which says that another node has replaced it.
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

		if len(rivals) == 0 || running || time.Since(p.transport.began) > start+duplicateTimeout {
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
