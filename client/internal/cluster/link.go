package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// link is a gRPC connection to one process of a node. gRPC normally reconnects transparently, but the address may since
// have been taken over by a process of another cluster. A link therefore never reconnects once its process is verified to
// belong to the client's cluster. The Node opens a new link instead.
//
// A link goes through these states:
//
//  1. Connecting (currentOrNewLink). gRPC calls dial, which connects directly or through a relay (see nodePath), and redials
//     after failures.
//  2. Open (openLink). The handshake is complete, but the process may belong to any cluster.
//  3. Verified (verifiedLink). A GetMap response has shown the client's cluster ID, with no redial since the request. Reads
//     and writes of keys require this state.
//  4. Ended (hasEnded). The verified connection is lost, and dial rejects gRPC's attempts to replace it.
//
// A link also records when bytes last arrived, so that sweep.go can tell a dead connection from a slow request. That file
// explains ticks and probes.
type link struct {
	owner      atomic.Pointer[Node] // changes at most once, in Node.passLinkToMember
	conn       *grpc.ClientConn
	directOnly bool // never use a relay

	private          atomic.Bool   // tokens may be sent; see isPrivate
	lastReceivedTick atomic.Uint32 // tick at which bytes last arrived, or 0
	readCount        atomic.Uint64 // number of non-empty reads; unlike ticks, advances while the client is idle
	deadAfterTicks   atomic.Uint32 // ticks without traffic after which the connection is considered dead

	openRelays atomic.Int32 // relays that run over this link, or are being opened
	retired    atomic.Bool  // the last relay closes the link; see retireLink

	// probedTick is the tick of the first probe after lastReceivedTick, or else of an earlier probe. Only sweepLoop accesses
	// it.
	probedTick uint32

	mu         sync.Mutex    // guards the fields below
	netConn    net.Conn      // the most recently dialed connection, or nil
	dialCount  int           // number of dials
	lastDial   time.Time     // when the latest dial began
	verified   bool          // the process belongs to the client's cluster
	relayed    bool          // netConn goes through another node
	wrongNode  bool          // the process is another node of the cluster
	verifying  *verification // the verification in progress, or nil
	connectErr error         // why the latest dial failed, or why the server is not a kvd node
}

func (l *link) node() *Node { return l.owner.Load() }

// errLinkEnded is returned to gRPC when it tries to reconnect.
var errLinkEnded = errors.New("the connection is closed")

// dial opens a connection for gRPC.
func (l *link) dial(ctx context.Context, _ string) (net.Conn, error) {
	l.mu.Lock()
	verified := l.verified
	l.dialCount++
	if !verified {
		l.netConn = nil
	}
	l.lastDial = time.Now()
	l.mu.Unlock()
	if verified {
		return nil, errLinkEnded
	}

	var conn net.Conn
	var err error
	switch n := l.node(); {
	case n.adminSocket != "":
		conn, err = new(net.Dialer).DialContext(ctx, "unix", n.adminSocket)
	case l.directOnly:
		conn, err = n.dialDirect(ctx)
	default:
		conn, err = n.connect(ctx)
	}
	l.setConnectErr(err)
	if err != nil {
		return nil, err
	}

	_, relayed := conn.(relayedConn)
	mayFallBackToRelay := !relayed && !l.directOnly && l.node().canBeRelayed()
	if mayFallBackToRelay && !l.node().addrHasResponded() {
		l.node().Go(func() { l.abandonIfUnreachable(ctx) })
	}

	if !l.node().cluster.cfg.DisableRawSyscalls {
		conn = socket.Optimize(conn)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	// A response can verify the link only over a connection that a dial has returned, so none has done so during this dial.
	invariant.Check(!l.verified, "C6: a verified link never gets another connection")
	l.netConn = conn
	_, l.relayed = conn.(relayedConn)
	return conn, nil
}

// setConnectErr records why the link did not open. nil clears the error.
func (l *link) setConnectErr(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.connectErr = err
}

// greetingCheckConn inspects the server's first bytes: a server that does not speak HTTP/2 cannot be a node's client port.
// It treats all later bytes as proof of liveness, including the flow control frames that arrive while a large message is
// being sent.
type greetingCheckConn struct {
	grpctls.Conn
	link            *link
	greetingChecked bool // the first bytes were checked; used only by gRPC's reader goroutine
}

// Read implements net.Conn.
func (c *greetingCheckConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.observe(b[:n], err)
	return n, err
}

// ReadOnReady is Read for a pooled buffer. Without this method, gRPC would keep ioBufferBytes for each idle connection.
func (c *greetingCheckConn) ReadOnReady(size int, pool mem.BufferPool) (*[]byte, int, error) {
	buf, n, err := c.Conn.ReadOnReady(size, pool)
	var data []byte
	if n > 0 {
		data = (*buf)[:n]
	}
	c.observe(data, err)
	return buf, n, err
}

// observe records the result of a read.
func (c *greetingCheckConn) observe(data []byte, err error) {
	gotResult := len(data) > 0 || err != nil
	if gotResult && !c.greetingChecked {
		c.greetingChecked = true
		c.link.checkGreeting(data, err)
	}
	if len(data) > 0 {
		c.link.markReceived()
	}
}

// markReceived records that the node has sent bytes.
func (l *link) markReceived() {
	l.readCount.Add(1)
	n := l.node()
	if tick := n.cluster.tick.Load(); l.lastReceivedTick.Load() != tick {
		l.lastReceivedTick.Store(tick)
	}
	if n.avoidUntil.Load() != 0 {
		n.avoidUntil.Store(0)
	}
}

// isDead reports whether an attempt sent at sentTick has waited for more than deadAfterTicks without any bytes arriving
// from the node.
func (l *link) isDead(tick, sentTick uint32) bool {
	return min(tick-l.lastReceivedTick.Load(), tick-sentTick) > max(ticksPerAttempt, l.deadAfterTicks.Load())
}

// settingsFrame is the type of the first frame of an HTTP/2 server, which is the fourth byte that it sends.
const settingsFrame = 4

// checkGreeting checks the result of the first read from the server.
func (l *link) checkGreeting(first []byte, err error) {
	// A probe takes one round trip, and opening the connection took longer than that. So a node that has not responded
	// within twice the time for opening the connection is most likely dead.
	l.mu.Lock()
	connectTime := time.Since(l.lastDial)
	l.mu.Unlock()
	c := l.node().cluster
	deadAfter := min(2*connectTime, c.MaxAttemptTimeout())
	l.deadAfterTicks.Store(c.ticks(deadAfter))

	switch {
	case isPermanent(err):
		l.setConnectErr(err)
	case len(first) == 0:
		l.setConnectErr(errClosedImmediately)
	case len(first) > 3 && first[3] != settingsFrame:
		l.setConnectErr(errNotClientPort)
	default:
		l.setConnectErr(nil)
	}
}

// isVerified reports whether the process is known to belong to the client's cluster.
func (l *link) isVerified() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.verified
}

// assertMayCarry asserts that an RPC with the given full method name may use the link.
func (l *link) assertMayCarry(method string) {
	if invariant.Enabled && strings.HasPrefix(method, "/"+kvdpb.KV_ServiceDesc.ServiceName+"/") {
		invariant.Check(l.isVerified(), "C5: reads and writes of keys use only verified links")
	}
}

// isOpening reports whether the link still has time for its first response. Nothing is known about the node's latency until then,
// and a new connection would only queue up behind this one.
func (l *link) isOpening() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lastReceivedTick.Load() == 0 {
		return true
	}
	return !l.verified && time.Since(l.lastDial) < l.node().firstResponseTimeout()
}

func (n *Node) firstResponseTimeout() time.Duration {
	return maxLatencyAttempts*n.cluster.cfg.AttemptTimeout + 2*n.recentLatency()
}

// awaitsProbe reports whether nothing has arrived since the last probe.
func (l *link) awaitsProbe() bool {
	return l.probedTick != 0 && int32(l.probedTick-l.lastReceivedTick.Load()) > 0
}

// hasEnded reports whether the link is closed permanently.
func (l *link) hasEnded() bool { return l.isVerified() && l.conn.GetState() != connectivity.Ready }

// mapQuery selects what a node returns besides the leaders that it knows.
type mapQuery uint8

const (
	onlyLeaders mapQuery = iota // the epoch of its map
	changedMap                  // its map, unless that has the client's epoch
	wholeMap                    // its map
	newestMap                   // a map with all changes from before the request
)

// requestMap sends a GetMap request to the process. A client without a map gets the whole map with any query. Slot
// owners that the node omits because they are unchanged are filled in.
func (l *link) requestMap(ctx context.Context, query mapQuery) (*kvdpb.GetMapResponse, error) {
	c := l.node().cluster
	req := &kvdpb.GetMapRequest{
		Header:      &kvdpb.Header{Revision: c.revision.Load()},
		Newest:      query == newestMap,
		OnlyChanges: true,
	}
	table := c.table.Load()
	if table != nil {
		req.OnlyLeaders = query == onlyLeaders
		req.OwnersHash = table.ownersHash
		if query < wholeMap {
			req.Header.Epoch = table.clusterMap.Epoch
		}
	}

	start := time.Now()
	resp, err := l.sendGetMap(ctx, req, query)
	if err == nil && query != newestMap {
		l.node().latency.observeMapRequest(c, time.Since(start))
	}
	switch {
	// Every release implements GetMap, so this is a different gRPC service, such as the etcd port.
	case status.Code(err) == codes.Unimplemented:
		l.setConnectErr(errNotClientPort)
		return nil, l.newConnectError()
	case err != nil:
		return nil, err
	case resp.GetMap().GetEpoch() == 0:
		return nil, errNodeWithoutMap
	}

	if req.OwnersHash != 0 && resp.OwnersHash == req.OwnersHash {
		resp.SlotOwners = table.ownerIDs()
	}
	return resp, nil
}

// dials returns the number of dials so far. If it changes, the link may lead to another process.
func (l *link) dials() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.dialCount
}

// getMap calls requestMap and merges the response into the client's map. If the response only announces a newer map, that
// map is downloaded in the background.
func (l *link) getMap(ctx context.Context, query mapQuery) (*kvdpb.GetMapResponse, error) {
	c := l.node().cluster
	dials := l.dials()
	resp, err := l.requestMap(ctx, query)
	if err != nil {
		return nil, err
	}
	err = c.applyMap(l.node().dialAddr(), resp)
	partial := query < wholeMap && len(resp.SlotOwners) == 0
	if partial && errors.Is(err, ErrOtherCluster) {
		return l.getMap(ctx, wholeMap) // checkReplaced needs the other cluster's map
	}
	if err != nil {
		return nil, err
	}
	l.node().observeEpoch(resp.Map.Epoch)

	l.mu.Lock()
	defer l.mu.Unlock()
	// If the link was redialed in the meantime, the process that responded may not be the one that is connected now.
	if !l.verified && l.dialCount == dials {
		l.verified = true
		l.recordResponder(resp.Node)
	}
	return resp, nil
}

// verification is the first request on a link. All callers share it, and it outlasts their attempts.
type verification struct {
	done chan struct{}
	err  error // set before done is closed
}

// verify returns once the process is known to belong to the client's cluster. It requests the cluster map, unless the link
// is already verified.
func (l *link) verify(ctx context.Context) error {
	for !l.isVerified() {
		l.mu.Lock()
		first := l.verifying == nil
		if first {
			l.verifying = &verification{done: make(chan struct{})}
		}
		v := l.verifying
		l.mu.Unlock()

		if first {
			started := l.node().Go(func() { l.runVerification(v) })
			if !started {
				v.err = errLinkEnded
				close(v.done)
			}
		}
		select {
		case <-v.done:
		case <-ctx.Done():
			return ctx.Err()
		}
		if v.err != nil {
			return v.err
		}
	}
	return nil
}

func (l *link) runVerification(v *verification) {
	v.err = l.probeMap(onlyLeaders, l.node().firstResponseTimeout())
	l.mu.Lock()
	defer l.mu.Unlock()
	l.verifying = nil
	close(v.done)
}

// probeMap is getMap for background use. If the node sends nothing at all, probeMap closes the link, and the next link
// gets a longer timeout.
func (l *link) probeMap(query mapQuery, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(l.node().cluster.ctx, timeout)
	defer cancel()
	reads := l.readCount.Load()
	_, err := l.getMap(ctx, query)
	if status.Code(err) == codes.DeadlineExceeded {
		if l.readCount.Load() == reads {
			l.node().closeDeadLink(l)
		}
		l.node().latency.observe(l.node().cluster, timeout)
	}
	return err
}

// currentOrNewLink returns the node's link, which may still be connecting.
func (n *Node) currentOrNewLink() (*link, error) {
	n.mu.Lock()
	if n.closed {
		n.mu.Unlock()
		return nil, ErrNotSent
	}
	n.idleFor = 0
	n.hasSpareLink = false
	if n.currentLink != nil && !n.currentLink.hasEnded() {
		defer n.mu.Unlock()
		return n.currentLink, nil
	}

	l, err := n.newLink()
	if err != nil {
		n.mu.Unlock()
		return nil, err
	}

	// If the node has sent GOAWAY, streams of currentLink may still be in progress, so keep it open as formerLink. Only
	// one is kept: any streams left on the previous formerLink fail, and are retried as after any broken connection.
	var oldest *link
	if n.currentLink != nil {
		oldest, n.formerLink = n.formerLink, n.currentLink
	}
	n.currentLink = l
	n.mu.Unlock()
	oldest.close()
	return l, nil
}

// close closes the socket first, to skip gRPC's graceful shutdown. On a dead connection that takes 5 s, during which
// sweepLoop could not time out any attempts.
func (l *link) close() {
	if l == nil {
		return
	}
	l.mu.Lock()
	conn := l.netConn
	l.mu.Unlock()
	if conn != nil {
		_ = conn.Close()
	}
	_ = l.conn.Close()
}

// openLink returns the node's link once it is connected. If it fails, nothing was sent.
func (n *Node) openLink(ctx context.Context) (*link, error) {
	for {
		l, err := n.currentOrNewLink()
		if err != nil {
			return nil, err
		}
		state := l.conn.GetState()
		switch state {
		case connectivity.Ready:
			return l, nil
		case connectivity.Idle:
			l.conn.Connect()
		case connectivity.TransientFailure, connectivity.Shutdown:
			return nil, l.newConnectError()
		}
		if !l.conn.WaitForStateChange(ctx, state) {
			return nil, fmt.Errorf("%w: %w", ErrNotSent, n.newUnreachableError(ctx.Err()))
		}
	}
}

// newUnreachableError returns the error for a node to which no connection could be opened.
func (n *Node) newUnreachableError(cause error) error {
	return unreachableNodeError{n.cluster.errs.NewUnreachableError(n.id, n.addr, cause)}
}

// newConnectError returns the error for a link that did not open.
func (l *link) newConnectError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Errorf("%w: %w", ErrNotSent, l.node().newUnreachableError(l.connectErr))
}

// Conn returns a connection to a process that belongs to the client's cluster, and not to another one at the same
// address. If it fails, nothing was sent.
func (n *Node) Conn(ctx context.Context) (*grpc.ClientConn, error) {
	l, err := n.verifiedLink(ctx)
	if err != nil {
		return nil, err
	}
	return l.conn, nil
}

// verifiedLink is Conn for callers that need the link.
func (n *Node) verifiedLink(ctx context.Context) (*link, error) {
	first, err := n.currentOrNewLink()
	if err != nil {
		return nil, err
	}
	if first.leadsToNode() {
		return first, nil
	}

	l, err := n.openAndVerify(ctx)
	if ctx.Err() != nil || status.Code(err) == codes.DeadlineExceeded {
		return l, err
	}
	if abandoned := first.abandonIfMisdirected(err != nil); abandoned {
		return n.openAndVerify(ctx)
	}
	return l, err
}

func (l *link) leadsToNode() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.verified && !l.wrongNode
}

func (n *Node) openAndVerify(ctx context.Context) (*link, error) {
	l, err := n.openLink(ctx)
	if err != nil {
		return nil, err
	}
	if err := l.verify(ctx); err != nil {
		return nil, fmt.Errorf("%w: cannot verify the cluster of %s: %w", ErrNotSent, n, err)
	}
	return l, nil
}

// connWithoutBackoff is Conn for a call that is not retried. After a failure gRPC waits before it connects again, but
// the node may be back by now, so connWithoutBackoff retries once immediately.
func (n *Node) connWithoutBackoff(ctx context.Context) (*grpc.ClientConn, error) {
	conn, err := n.Conn(ctx)
	if err == nil || ctx.Err() != nil {
		return conn, err
	}

	l, linkErr := n.currentOrNewLink()
	if linkErr != nil {
		return nil, err
	}
	l.conn.ResetConnectBackoff()
	if state := l.conn.GetState(); state == connectivity.TransientFailure && !l.conn.WaitForStateChange(ctx, state) {
		return nil, err
	}
	return n.Conn(ctx)
}
