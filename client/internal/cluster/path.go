package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A direct connection gets a head start over a relay, as in Happy Eyeballs. The short head start applies once any node has
// needed a relay.
const (
	directHeadStart      = 200 * time.Millisecond
	shortDirectHeadStart = 20 * time.Millisecond
)

// nodePath tracks whether a node is reachable directly or needs a relay. The address that a node advertises in the cluster map
// may be useless to a client, for example behind NAT. Another node can then relay the connection (see relay.go).
//
//	state        entered when                                   Node.connect
//	neither      initially, or after direct dials have failed   races a direct dial against a relay
//	             for connectTimeout
//	directWorks  the node itself responds on a direct link      only dials directly
//	preferRelay  a relay connects, or a direct link leads to    tries a relay, then a direct dial
//	             the wrong process
//
// A successful TCP dial proves little: the handshake may hang (abandonIfUnreachable), or another process may respond
// (abandonIfMisdirected). While a relay is preferred, idleLoop periodically calls retryDirect to return to the direct path.
type nodePath struct {
	// namedLeader is set if a response has named the node as a leader since the last relay search. Older reports may predate
	// the node's failure.
	namedLeader atomic.Bool

	mu           sync.Mutex // guards the fields below
	wasReached   bool       // the client's cluster has responded at the advertised address
	directWorks  bool       // if set, a failed dial indicates a failed node, and requesting a relay would only add load
	failingSince time.Time  // when direct dials began to fail; zero if the last one succeeded
	preferRelay  bool

	relayErr     error // result of the last search for a relay
	relayTriedAt time.Time
	relayBackoff time.Duration // 0 if that search succeeded
}

// connect opens a connection to the node: directly if possible, and otherwise through another node.
func (n *Node) connect(ctx context.Context) (net.Conn, error) {
	n.path.mu.Lock()
	directWorks, preferRelay := n.path.directWorks, n.path.preferRelay
	n.path.mu.Unlock()
	switch {
	case directWorks || !n.canBeRelayed():
		return n.dialDirect(ctx)
	case !preferRelay:
		return n.raceDials(ctx)
	}

	conn, relayErr := n.dialRelayed(ctx)
	if relayErr == nil {
		return conn, nil
	}

	// Calls block on this dial instead of trying other nodes, so keep it short. retryDirect detects slower direct paths.
	if n.cluster.usedRelay.Load() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, directHeadStart)
		defer cancel()
	}
	conn, err := n.dialDirect(ctx)
	return conn, withRelayError(err, relayErr)
}

// canBeRelayed is false for endpoints, and in gateways, which rely on their host node for routing.
func (n *Node) canBeRelayed() bool { return !n.isEndpoint() && n.cluster.proxyNode == nil }

func (n *Node) dialDirect(ctx context.Context) (net.Conn, error) {
	began := time.Now()
	conn, err := n.cluster.cfg.Dial(socket.WithTarget(ctx, n.id), n.dialAddr())

	p := &n.path
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		p.failingSince = time.Time{}
		return conn, nil
	}

	if p.failingSince.IsZero() {
		p.failingSince = began
	}
	if p.directWorks && time.Since(p.failingSince) >= connectTimeout {
		p.directWorks = false
	}
	return nil, err
}

// raceDials dials the node directly, and searches for a relay if that dial is slow or fails.
func (n *Node) raceDials(ctx context.Context) (net.Conn, error) {
	race, endRace := context.WithCancel(ctx)
	defer endRace()
	var direct net.Conn
	var directErr error
	dialed := make(chan struct{})
	go func() {
		defer close(dialed)
		direct, directErr = n.dialDirect(race)
		if directErr == nil {
			endRace()
		}
	}()

	delay := n.cluster.headStart()
	var relayed net.Conn
	var relayErr error
	dialing := true
	for dialing && relayed == nil {
		select {
		case <-dialed:
			dialing = false
		case <-time.After(delay):
		}
		if race.Err() == nil {
			relayed, relayErr = n.dialRelayed(race)
		}
		delay = directHeadStart
	}
	endRace()
	<-dialed

	switch {
	case relayed == nil:
		return direct, withRelayError(directErr, relayErr)
	case directErr == nil:
		relayed.Close()
		return direct, nil
	}
	return relayed, nil
}

func (c *Cluster) headStart() time.Duration {
	if c.usedRelay.Load() {
		return shortDirectHeadStart
	}
	return directHeadStart
}

// abandonIfUnreachable drops a direct link if a relay connects before the link's handshake completes. VPNs and transparent
// proxies accept connections to any address, even if they cannot forward them. gRPC cancels dialCtx after the handshake.
func (l *link) abandonIfUnreachable(dialCtx context.Context) {
	n := l.node()
	var latency time.Duration
	for _, endpoint := range n.cluster.endpointNodes() {
		latency = max(latency, endpoint.recentLatency())
	}

	delay := n.cluster.headStart() + 2*latency
	isTrustedMember := func(other *Node) bool { return !other.isEndpoint() && other.hasTrustedAddr() }
	if !n.cluster.usedRelay.Load() && slices.ContainsFunc(n.cluster.AllNodes(), isTrustedMember) {
		delay *= 2 // other advertised addresses work, so the node is more likely to be slow
	}

	for {
		if err := notify.Pause(dialCtx, delay); err != nil || n.addrHasResponded() {
			return
		}
		relayed, err := n.dialRelayed(dialCtx)
		if err != nil {
			delay *= 2
			continue
		}

		relayed.Close()
		if l.readCount.Load() == 0 {
			n.dropLink(l)
		}
		return
	}
}

// addrHasResponded reports whether the node's address is known to be reachable. An unresponsive node is then most likely
// overloaded, and a relay would add to its load.
func (n *Node) addrHasResponded() bool {
	for _, endpoint := range n.cluster.endpointNodes() {
		if endpoint.dialAddr() == n.dialAddr() && endpoint.asEndpoint.clusterID.Load() != nil {
			return true
		}
	}

	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return n.path.wasReached
}

// withRelayError annotates a direct dial's error, if any, with the reason why a node declined to relay.
func withRelayError(directErr, relayErr error) error {
	detail, _ := NodeErrorFromStatus(relayErr)
	switch reason := detail.GetReason(); {
	case directErr == nil:
		return nil
	case accessError(relayErr) != nil:
		return errors.Join(directErr, relayErr)
	case reason == kvdpb.Reason_REASON_REFUSED, reason == kvdpb.Reason_REASON_OVERLOADED:
		return fmt.Errorf("%w, and %s", directErr, detail.Message)
	}
	return directErr
}

// recordResponder records which node of the client's cluster has responded on the link. The caller holds l.mu.
func (l *link) recordResponder(id string) {
	if l.relayed {
		return
	}
	l.wrongNode = id != "" && id != l.node().id

	p := &l.node().path
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wasReached = true
	p.directWorks = !l.wrongNode
	p.preferRelay = p.preferRelay && l.wrongNode
}

// abandonIfMisdirected drops a direct link that leads to the wrong process, so that the next link is relayed. It reports
// whether it did so. failed is true if the handshake or verification failed.
func (l *link) abandonIfMisdirected(failed bool) bool {
	n := l.node()
	l.mu.Lock()
	connectedDirectly := l.netConn != nil && !l.relayed
	misdirected := connectedDirectly && (failed || l.wrongNode)
	l.mu.Unlock()
	if !misdirected {
		return false
	}
	mayRelay := n.canBeRelayed() && !n.isDirect() && n.isRelayDue()
	if !mayRelay {
		return false
	}

	n.path.mu.Lock()
	n.path.preferRelay = true
	n.path.mu.Unlock()
	n.dropLink(l)
	return true
}

func (n *Node) isDirect() bool {
	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return n.path.directWorks
}

// hasTrustedAddr reports whether finding another cluster at the node's address is evidence of a replacement. An address
// that was merely advertised, such as a remote host's loopback address, may never have led to the client's cluster.
func (n *Node) hasTrustedAddr() bool {
	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return n.path.wasReached || slices.Contains(n.cluster.cfg.Endpoints, n.addr)
}

// dropLink closes a link, so that the next use of the node opens a new one.
func (n *Node) dropLink(l *link) {
	n.mu.Lock()
	if n.currentLink == l {
		n.currentLink = nil
	}
	n.mu.Unlock()
	l.close()
}

// retryDirect stops using a relay if the node has become reachable at its advertised address.
func (n *Node) retryDirect() {
	n.path.mu.Lock()
	preferRelay := n.path.preferRelay
	n.path.mu.Unlock()
	n.mu.Lock()
	current := n.currentLink
	n.mu.Unlock()
	if !preferRelay || current == nil {
		return
	}

	trial, err := n.newLink()
	if err != nil {
		return
	}
	defer trial.close()
	trial.directOnly = true

	ctx, cancel := context.WithTimeout(n.cluster.ctx, n.cluster.MaxAttemptTimeout())
	defer cancel()
	if err := trial.verify(ctx); err == nil && n.isDirect() {
		n.Go(func() { n.drainLink(current) })
	}
}

// drainLink is dropLink for a link that still works. Its calls get the time to finish, because some cannot be retried, such as
// the creation of a token.
func (n *Node) drainLink(l *link) {
	var oldest *link
	n.mu.Lock()
	if n.currentLink == l {
		oldest = n.formerLink
		n.currentLink, n.formerLink = nil, l
	}
	n.mu.Unlock()
	oldest.close()

	_ = notify.Pause(n.cluster.ctx, n.cluster.MaxAttemptTimeout()) // a closed client has no calls left
	l.close()
}
