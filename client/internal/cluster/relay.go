package cluster

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/relaypb"
)

// A relay is a node that forwards the bytes of a connection to a target node that the client cannot reach directly:
//
//	target's link <-> net.Pipe <-> Relay.Connect stream <-> relay node <-> target node
//
// The target's link treats its end of the pipe like a socket, and runs its usual handshake over it. Relays are never chained:
// only configured endpoints and directly reachable nodes are candidates. See nodePath for when a relay is used.

// maxRelayCandidates is how many nodes are tried as relays for one connection.
const maxRelayCandidates = 3

// minRetireAge limits how often retireLink makes the client reconnect to an endpoint.
const minRetireAge = 2 * time.Second

// relayBackoff spaces out the searches for a relay, because the target may simply be down.
var relayBackoff = backoff.Policy{Min: minReconnectDelay, Max: 8 * time.Second}

var errNoRelay = errors.New("no node can relay the connection")

// relayedConn is a connection through another node.
type relayedConn struct {
	net.Conn
	endStream context.CancelFunc
}

// Close implements net.Conn.
func (c relayedConn) Close() error {
	c.endStream()
	return c.Conn.Close()
}

// isRelayDue reports whether the backoff between relay searches has elapsed. It is shorter for a leader, which calls may
// be waiting for.
func (n *Node) isRelayDue() bool {
	limit := relayBackoff.Max
	if n.path.namedLeader.Load() || n.cluster.reachability.refreshFailing.Load() {
		limit = maxReconnectDelay / 2
	}

	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return time.Since(n.path.relayTriedAt) >= min(n.path.relayBackoff, limit)
}

// dialRelayed connects to the node through another one, or through an endpoint that leads to the node itself.
func (n *Node) dialRelayed(ctx context.Context) (conn net.Conn, err error) {
	p := &n.path
	if !n.isRelayDue() {
		p.mu.Lock()
		defer p.mu.Unlock()
		return nil, cmp.Or(p.relayErr, errNoRelay)
	}

	p.namedLeader.Store(false)
	err = errNoRelay
	for _, via := range n.relayCandidates() {
		conn, err = via.relayTo(ctx, n)
		if err == nil || ctx.Err() != nil || accessError(err) != nil {
			break
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.relayErr = err
	p.relayTriedAt = time.Now()
	if err != nil {
		p.relayBackoff = relayBackoff.Next(p.relayBackoff)
		return nil, err
	}
	p.relayBackoff = 0
	p.preferRelay = true
	n.cluster.usedRelay.Store(true)
	return conn, nil
}

// relayCandidates returns a random sample of the endpoints and directly reachable nodes, ordered by fewest recent
// failures.
func (n *Node) relayCandidates() []*Node {
	var candidates []*Node
	failures := make(map[*Node]int32)
	for _, via := range n.cluster.AllNodes() {
		duplicate := slices.ContainsFunc(candidates, func(other *Node) bool { return other.dialAddr() == via.dialAddr() })
		if duplicate {
			continue
		}
		if !via.isEndpoint() && !via.isDirect() {
			continue
		}
		neverResponded := via.isEndpoint() && via.asEndpoint.clusterID.Load() == nil
		if neverResponded && via.dialAddr() == n.dialAddr() {
			continue
		}

		candidates = append(candidates, via)
		failures[via] = via.relayFailures.Load()
		if neverResponded {
			failures[via]++
		}
	}

	rand.Shuffle(len(candidates), func(i, j int) { candidates[i], candidates[j] = candidates[j], candidates[i] })
	slices.SortStableFunc(candidates, func(a, b *Node) int { return cmp.Compare(failures[a], failures[b]) })
	return candidates[:min(len(candidates), maxRelayCandidates)]
}

// relayTo requests a connection to the target through this node.
func (n *Node) relayTo(ctx context.Context, target *Node) (net.Conn, error) {
	c := n.cluster
	l, err := n.currentOrNewLink()
	if err != nil {
		return nil, err
	}
	n.asEndpoint.requests.Add(1)
	l.openRelays.Add(1)
	lifetime, cancel := context.WithCancel(c.ctx)
	endStream := sync.OnceFunc(func() {
		cancel()
		n.asEndpoint.requests.Add(-1)
		if l.openRelays.Add(-1) == 0 && l.retired.Load() {
			l.close()
		}
	})

	// The timeout applies only to opening the stream, which outlives ctx.
	failures := n.relayFailures.Load()
	reads := l.readCount.Load()
	timeout := n.probeTimeout() << min(failures, maxTimeoutDoublings)
	openCtx, cancelOpen := context.WithTimeout(ctx, timeout)
	defer cancelOpen()
	stop := context.AfterFunc(openCtx, cancel)
	stream, err := l.openRelay(lifetime, target)
	if stopped := stop(); !stopped {
		err = openCtx.Err()
	}

	switch {
	case l.readCount.Load() > reads:
		n.relayFailures.Store(0)
		if n.isEndpoint() && err != nil && ctx.Err() == nil && c.reachesNoMajority() {
			n.retireLink(l) // the node responds, but may be partitioned or removed
		}
	case ctx.Err() == nil:
		n.relayFailures.Store(failures + 1)
		if n.isEndpoint() {
			n.dropLink(l) // a load balancer may pick another node next time
		}
	}
	if err != nil {
		endStream()
		return nil, err
	}

	clientEnd, streamEnd := net.Pipe()
	started := target.Go(func() {
		defer endStream()
		c.running.Go(func() { relaypb.CopyToStream(stream, streamEnd) })
		relaypb.CopyToConn(streamEnd, stream)
	})
	if !started {
		endStream()
		return nil, ErrNotSent
	}
	c.cfg.Logger.Debug("connecting through a relay", "node", target.id, "addr", target.addr, "relay", n.String())
	return relayedConn{clientEnd, endStream}, nil
}

// retireLink makes the next use of an endpoint open a new link, for which a load balancer may pick another node. The old link
// stays open until its last relay ends: if the majority is really lost, a recovery needs the relays to the survivors. The caller
// must hold one of the link's relays.
func (n *Node) retireLink(l *link) {
	l.mu.Lock()
	age := time.Since(l.lastDial)
	l.mu.Unlock()
	if age < minRetireAge {
		return
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if n.currentLink == l {
		n.currentLink = nil
		l.retired.Store(true)
	}
}

// reachesNoMajority reports whether at least half of the nodes are reachable neither directly nor through a relay.
func (c *Cluster) reachesNoMajority() bool {
	nodes := c.table.Load().Nodes
	unreachable := 0
	for _, n := range nodes {
		n.path.mu.Lock()
		if !n.path.directWorks && n.path.relayErr != nil {
			unreachable++
		}
		n.path.mu.Unlock()
	}
	return 2*unreachable >= len(nodes)
}

// openRelay returns a stream to the target, once the relay has connected to it.
func (l *link) openRelay(ctx context.Context, target *Node) (relaypb.Stream, error) {
	c := target.cluster
	stream, err := relaypb.NewRelayClient(l.conn).Connect(ctx)
	if err != nil {
		return nil, err
	}

	err = stream.Send(&relaypb.Chunk{
		Node:    target.id,
		Cluster: c.table.Load().clusterHash,
		Tls:     c.tlsConfig() != nil,
	})
	if err != nil && !errors.Is(err, io.EOF) { // Recv returns the reason for io.EOF
		return nil, err
	}
	_, err = stream.Recv()
	return stream, err
}
