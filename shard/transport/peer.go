package transport

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/shard/latency"
)

// peer is another node, with its connections and the time of its last message.
type peer struct {
	transport *Transport
	node      string

	heartbeats *heartbeatSender
	removed    chan struct{} // closed when the node is not a member of the cluster any more

	mu    sync.Mutex // guards links and conns
	links map[connClass]*link
	conns map[*conn]struct{} // established, whichever side dialed

	writeLatency latency.Window // latency of its appends and votes, excluding the network

	lastHeard   atomic.Int64 // nanoseconds since transport.began, or 0 if never
	connRefused atomic.Int64 // time of the last "connection refused" (same unit), or 0 if none since the last connection
}

func newPeer(t *Transport, node string) *peer {
	p := &peer{
		transport: t,
		node:      node,
		links:     make(map[connClass]*link),
		removed:   make(chan struct{}),
	}
	p.heartbeats = newHeartbeatSender(p)
	return p
}

// link returns the outgoing connection of a class, and creates it on first use.
func (p *peer) link(class connClass) *link {
	p.mu.Lock()
	defer p.mu.Unlock()
	k, ok := p.links[class]
	if !ok {
		k = newLink(p, class)
		p.links[class] = k
	}
	return k
}

// DropUnwantedPeers closes the connections to nodes that are not members of the cluster any more. It also closes those that
// were made with a cluster map of another generation, and those in plaintext once the cluster requires TLS.
func (t *Transport) DropUnwantedPeers() {
	t.recheckTunnels.Notify()

	t.mu.Lock()
	var removed, members []*peer
	for node, p := range t.peers { // the order does not matter
		if t.cfg.IsMember(node) {
			members = append(members, p)
			continue
		}
		delete(t.peers, node)
		removed = append(removed, p)
	}
	t.mu.Unlock()

	for _, p := range removed {
		p.remove()
	}
	for _, p := range members {
		for _, c := range p.allConns() {
			c.closeIfUnwanted()
		}
	}
}

// remove closes the connections to the peer, which has left the cluster. From now on, requests to it fail.
func (p *peer) remove() {
	// Close removed first, because conn.run checks it after addConn.
	close(p.removed)
	for _, c := range p.allConns() {
		c.fail(errNotMember)
	}
}

// allConns returns the established connections.
func (p *peer) allConns() []*conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.conns))
}

func (p *peer) isRemoved() bool {
	select {
	case <-p.removed:
		return true
	default:
		return false
	}
}

var (
	// errNotMember closes the connections to a node that has left the cluster.
	errNotMember = errors.New("the node is not a member of the cluster")
	// errGeneration closes connections established under another generation of the cluster map.
	errGeneration = errors.New("the cluster was recovered")
)

// recordHeard records the arrival of a message from the peer. It adds 1 ns, because 0 means never.
func (p *peer) recordHeard(now time.Time) {
	p.lastHeard.Store(int64(now.Sub(p.transport.began)) + 1)
}

// recordDial records the result of an attempt to connect. "Connection refused" means that no process listens there.
func (p *peer) recordDial(err error) {
	switch {
	case err == nil:
		p.connRefused.Store(0)
	case errors.Is(err, syscall.ECONNREFUSED):
		p.connRefused.Store(int64(time.Since(p.transport.began)) + 1)
		p.transport.connRefused.Notify()
	}
}

// retryLinks interrupts the dial backoff of all links. It is called when the peer connects to this node.
func (p *peer) retryLinks() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range p.links {
		k.retryNow()
	}
}

// LastHeard returns when a replica's node last sent a message over one of the current connections, as the time since the
// start of this transport.
func (r *Replica) LastHeard(id string) (last time.Duration) {
	p := r.remote(id).peer
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns { // any order: the result is a maximum
		last = max(last, time.Duration(c.lastReceived.Load()))
	}
	return last
}
