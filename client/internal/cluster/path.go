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

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A direct connection gets a head start over a relay, as in Happy Eyeballs. It is short once another node has needed a relay.
const (
	directHeadStart      = 200 * time.Millisecond
	shortDirectHeadStart = 20 * time.Millisecond
)

// nodePath is what the client has learned about the way to a node.
type nodePath struct {
	namedLeader atomic.Bool // by a response since the last search for a relay; older reports outlive a failed node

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
	// Calls wait for this dial instead of trying other nodes. If it needs longer, retryDirect finds out.
	if n.cluster.usedRelay.Load() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, directHeadStart)
		defer cancel()
	}
	conn, err := n.dialDirect(ctx)
	return conn, withRelayError(err, relayErr)
}

// canBeRelayed is false for endpoints, and for gateways, whose node finds the way for them.
func (n *Node) canBeRelayed() bool { return n.id != "" && n.cluster.proxyNode == nil }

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
	p.directWorks = p.directWorks && time.Since(p.failingSince) < connectTimeout
	return nil, err
}

// raceDials dials directly, and looks for a relay while that takes long or once it has failed.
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
	for dialing := true; dialing && relayed == nil; delay = directHeadStart {
		select {
		case <-dialed:
			dialing = false
		case <-time.After(delay):
		}
		if race.Err() == nil {
			relayed, relayErr = n.dialRelayed(race)
		}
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

// abandonIfUnreachable gives up a direct link if a relay opens before its handshake ends. VPNs and transparent proxies accept
// connections to any address, even if they cannot forward them. gRPC cancels connecting after the handshake.
func (l *link) abandonIfUnreachable(connecting context.Context) {
	n := l.node
	var latency time.Duration
	for _, endpoint := range n.cluster.endpointNodes() {
		latency = max(latency, endpoint.recentLatency())
	}

	delay := n.cluster.headStart() + 2*latency
	if !n.cluster.usedRelay.Load() && slices.ContainsFunc(n.cluster.AllNodes(), func(other *Node) bool { return other.id != "" && other.hasTrustedAddr() }) {
		delay *= 2 // other advertised addresses work, so the node is more likely to be slow
	}

	for ; notify.Pause(connecting, delay) == nil && !n.addrHasResponded(); delay *= 2 {
		relayed, err := n.dialRelayed(connecting)
		if err != nil {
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
		if endpoint.dialAddr() == n.dialAddr() && endpoint.clusterID.Load() != nil {
			return true
		}
	}

	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return n.path.wasReached
}

// withRelayError adds to the error of a direct dial, which may be nil, why a node has declined to relay.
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
	l.wrongNode = id != "" && id != l.node.id

	p := &l.node.path
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wasReached = true
	p.directWorks = !l.wrongNode
	p.preferRelay = p.preferRelay && l.wrongNode
}

// abandonIfMisdirected gives up a direct link that leads to another process than its node, so that the next one is relayed.
// failed means that the handshake or the verification did. It reports whether the link is abandoned.
func (l *link) abandonIfMisdirected(failed bool) bool {
	n := l.node
	l.mu.Lock()
	misdirected := l.netConn != nil && !l.relayed && (failed || l.wrongNode)
	l.mu.Unlock()
	if !misdirected || !n.canBeRelayed() || n.isDirect() || !n.isRelayDue() {
		return false
	}

	n.path.mu.Lock()
	// Earlier releases cannot relay, and another node of the cluster is better than none.
	abandon := failed || status.Code(n.path.relayErr) != codes.Unimplemented
	n.path.preferRelay = true
	n.path.mu.Unlock()
	if abandon {
		n.dropLink(l)
	}
	return abandon
}

func (n *Node) isDirect() bool {
	n.path.mu.Lock()
	defer n.path.mu.Unlock()
	return n.path.directWorks
}

// hasTrustedAddr reports whether another cluster at the node's address may have replaced the client's. An address that was only
// advertised may never have led to the client's cluster, as with the loopback address of a remote host.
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

// retryDirect ends the use of a relay if the node has become reachable at its advertised address.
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
	if trial.verify(ctx) == nil && n.isDirect() {
		n.dropLink(current)
	}
}
