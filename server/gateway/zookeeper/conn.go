package zookeeper

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/server/gateway"
)

// A connection starts with a connect request, which opens or resumes a session (see serve and session.go). After that, the
// client may pipeline requests, and ZooKeeper guarantees that they take effect and get their replies in order:
//
//	socket --> readCalls --> calls --> respondToCalls --> output --> sendOutput --> socket
//	               |                         ^              ^
//	               +--> tree.writes --(done)-+         watch events
//
// Every request passes through calls, which fixes the order of the replies. A write also enters the tree's write queue
// right away, so that consecutive writes can share a commit.
//
// A write must not overtake an earlier read. If a client sends getData /a and then setData /a, the read has to return the
// old data. So a read either joins the write queue too (see queueRead), or is counted in pendingReads, which enqueue waits
// for before it submits the next write.

const (
	// maxFrameBytes bounds a request. It is ZooKeeper's default for jute.maxbuffer, with space for the other fields of
	// a request that has 1 MiB of data. maxConnectBytes bounds the first request of a connection, which has a session's
	// password.
	maxFrameBytes   = 1<<20 + 1024
	maxConnectBytes = 1024
	// maxPendingCalls bounds the outstanding requests of a connection. callOverheadBytes is the memory that a request uses in
	// addition to its frame.
	maxPendingCalls   = 1000
	callOverheadBytes = 512
	// callTimeout bounds the gateway's requests to the cluster.
	callTimeout = 10 * time.Second
	// lingerTimeout is how long a connection waits for its client to close it, after the last reply.
	lingerTimeout = time.Second
)

// conn is a client connection, which has one session. One goroutine reads requests, one responds to them in order, and one
// sends the output. Replies and events share a queue, so that the client receives them in the order in which the tree
// produced them.
type conn struct {
	server  *Server
	tree    *tree
	netConn net.Conn
	socket  *memory.Conn // nil if the listener is not the node's
	reader  *bufio.Reader
	host    string // the client's host

	ctx        context.Context //nolint:containedctx // ends when the connection is closed
	close      context.CancelFunc
	background sync.WaitGroup // renewals of the lease

	sessionID         int64  // 0 if the session has expired
	sessionRevision   uint64 // revision at which this connection wrote the session key
	negotiatedTimeout time.Duration
	certificateUser   string // the user of the client's certificate when it connected, or ""

	// The following fields change when an auth request completes. All later writes wait for that. Events need the fields, too,
	// so the tree's watchMu guards the changes.
	credentials gateway.Credentials
	overTLS     bool
	identities  []identity
	mayRead     func(key string) bool                              // checks the cluster's permissions
	recordRead  func(call, op string, denied bool, keys ...string) // nil if the node has no audit log

	established time.Time
	traffic     traffic

	// The tree's watchMu guards these fields.
	watchedPaths map[string]int // number of watches by path
	watchBytes   int
	watchMemory  memory.Reservation

	closeRequested atomic.Bool    // the client has sent closeSession
	readingStopped atomic.Bool    // no more requests are read
	authFailed     atomic.Bool    // no more calls are executed
	pendingReads   sync.WaitGroup // unfinished requests for which blocksWrites is true
	writeWasLost   bool           // see tree.failBatch; only the goroutine of runWrites uses it
	outputReady    chan struct{}  // wakes sendOutput
	outputSent     chan struct{}  // wakes awaitOutput
	lastReplySent  chan struct{}  // closed once the last reply has been queued
	callFinished   chan struct{}  // wakes admit

	// Only the goroutine of readCalls uses these fields.
	lastWriteDone chan struct{}
	largestWrite  int                // bytes, since the connection last had no unfinished write
	sessionMemory memory.Reservation // sessionBytes and backlogBytes

	backlogBytes atomic.Int64 // size of unfinished small requests and of the expected replies to queued reads

	mu            sync.Mutex // guards the fields below
	output        encoder
	held          []heldReply
	sendingBytes  int // taken from output, and being written
	outputBytes   int // the sum of output, held and sendingBytes
	eventBytes    int // added since output was last taken
	outputMemory  memory.Reservation
	transfer      *memory.Transfer // the socket write in progress
	transferBytes int              // the size of outputMemory when it began
	unaudited     []auditedRead
}

func newConn(s *Server, nc net.Conn) *conn {
	c := &conn{
		server:        s,
		netConn:       nc,
		reader:        bufio.NewReader(nc),
		host:          share.HostOf(nc.RemoteAddr().String()),
		watchedPaths:  make(map[string]int),
		established:   time.Now(),
		socket:        memory.ConnOf(nc.LocalAddr()),
		callFinished:  make(chan struct{}, 1),
		outputReady:   make(chan struct{}, 1),
		outputSent:    make(chan struct{}, 1),
		lastReplySent: make(chan struct{}),
	}

	c.sessionMemory = s.memory.sessions.For(c.host)
	c.watchMemory = s.memory.watches.For(c.host)
	c.outputMemory = s.memory.responses.For(c.host)
	c.ctx, c.close = context.WithCancel(s.ctx)
	// Close in another goroutine, because closing a TLS connection may take seconds.
	context.AfterFunc(c.ctx, func() { _ = nc.Close() })
	return c
}

// closeWithReason closes the connection and logs the reason. Details belong in args, because logging is rate-limited per
// reason.
func (c *conn) closeWithReason(reason string, args ...any) {
	if c.ctx.Err() == nil {
		c.server.warn("closed a ZooKeeper connection: "+reason, append([]any{"host", c.host}, args...)...)
	}
	c.close()
}

// stopReading makes the connection close once it has responded to all requests that it has read.
func (c *conn) stopReading() {
	c.readingStopped.Store(true)
	_ = c.netConn.SetReadDeadline(time.Now()) // it fails if the connection is closed already
}

// setReadDeadline extends the read deadline. It returns false if stopReading has been called.
func (c *conn) setReadDeadline(d time.Duration) bool {
	_ = c.netConn.SetReadDeadline(time.Now().Add(d)) // see stopReading
	return !c.readingStopped.Load()                  // check last, or a concurrent stopReading would have no effect
}

// readLength returns the length of the next frame. If the error is errFrameTooLong, the bytes are probably a
// four-letter command.
func (c *conn) readLength(maxLength uint32) (uint32, error) {
	var b [4]byte
	if _, err := io.ReadFull(c.reader, b[:]); err != nil {
		return 0, err
	}
	n := binary.BigEndian.Uint32(b[:])
	if n > maxLength {
		return n, errFrameTooLong
	}
	return n, nil
}

func (c *conn) readBody(n uint32) ([]byte, error) {
	frame := make([]byte, n)
	_, err := io.ReadFull(c.reader, frame)
	return frame, err
}

// serve handles the connection until it ends.
func (c *conn) serve() {
	defer c.background.Wait()
	defer c.close()

	if !c.setReadDeadline(callTimeout) {
		return
	}
	length, err := c.readLength(maxConnectBytes)
	if errors.Is(err, errFrameTooLong) {
		command := binary.BigEndian.AppendUint32(nil, length)
		c.respondToCommand(string(command))
		c.awaitClientClose()
	}
	if err != nil {
		return
	}

	frame, err := c.readBody(length)
	if err != nil {
		return
	}
	req, ok := decodeConnect(frame)
	if !ok {
		c.closeWithReason("malformed connect request")
		return
	}

	// Record connect requests in the metrics, because during an outage clients send nothing else.
	start := time.Now()
	outcome := gateway.Failed
	recordConnect := sync.OnceFunc(func() { c.server.metrics.Record(outcome, start, true /* timed */) })
	defer recordConnect()

	if err := c.server.checkReady(); err != nil {
		c.closeWithReason("the node is not ready", "error", err)
		return
	}
	if !c.sessionMemory.TryResize(sessionBytes) {
		c.closeWithReason("not enough memory for another session: raise --max-memory")
		return
	}
	defer c.sessionMemory.Release()
	defer c.outputMemory.Release()

	c.negotiatedTimeout = min(max(req.timeout, c.server.cfg.MinSessionTimeout), c.server.cfg.MaxSessionTimeout)
	// If this node is partitioned, the client has to reach another one before its session expires.
	ctx, cancel := context.WithTimeout(c.ctx, c.negotiatedTimeout/3)
	defer cancel()

	// Authenticate, renew, and only then wait for the tree: a rejected client must not keep its session alive, and the session
	// of any other client must not expire while the tree is loading or catching up.
	if err := c.loginByCertificate(ctx); err != nil {
		if errors.Is(err, gateway.ErrUnknownCertificate) {
			outcome = gateway.Rejected
		}
		c.closeWithReason("authentication failed", "error", err)
		return
	}
	renewed, err := c.server.renewRequested(ctx, req)
	if err != nil {
		c.closeWithReason("cannot renew the session", "error", err)
		return
	}

	t, err := c.server.awaitTree(ctx)
	if err != nil {
		c.closeWithReason("the tree is unavailable", "error", err)
		return
	}
	stop := context.AfterFunc(t.ctx, c.close)
	defer stop()
	c.tree = t
	notify.Wake(t.clientArrived)

	if err := c.connect(ctx, req, renewed); err != nil {
		if !errors.Is(err, errSessionMoved) {
			c.closeWithReason("cannot open a session", "error", err)
		}
		return
	}
	outcome = gateway.OK
	recordConnect()
	c.serveSession()
}

// serveSession sends the reply to the connect request, and serves further requests unless the session has expired. It
// returns when the connection can be closed.
func (c *conn) serveSession() {
	var sender sync.WaitGroup
	sender.Go(c.sendOutput)
	if c.sessionID != 0 {
		c.readCalls()
		c.tree.unregister(c)
	}
	close(c.lastReplySent)
	sender.Wait()
	if c.closeRequested.Load() {
		c.revokeLease()
	}
	c.awaitClientClose()
}

// connectRequest is the first request of a connection.
type connectRequest struct {
	lastZxidSeen int64
	timeout      time.Duration
	sessionID    int64 // 0 requests a new session
	password     []byte
	hasReadOnly  bool // only newer clients send this field, and expect it in the reply
}

func decodeConnect(frame []byte) (r connectRequest, ok bool) {
	d := decoder{unread: frame}
	d.int32() // version of the protocol
	r.lastZxidSeen = d.int64()
	r.timeout = time.Duration(d.int32()) * time.Millisecond
	r.sessionID = d.int64()
	r.password = d.buffer()
	r.hasReadOnly = len(d.unread) > 0
	return r, !d.failed
}

// connect executes the first request of the connection, and queues the reply. renewed is the session to resume, or nil.
func (c *conn) connect(ctx context.Context, req connectRequest, renewed *renewedSession) error {
	if req.sessionID == 0 && req.lastZxidSeen == 0 {
		// No sync is needed: register waits for the session's key, and so for all earlier writes.
		stop := c.closeIfPartitioned(ctx)
		defer stop()
	} else if err := c.tree.syncBeyond(ctx, req.lastZxidSeen); err != nil {
		return err
	}

	// Both branches detect a partition in time. The writes below take longer if most disks are slow.
	ctx, cancel := context.WithTimeout(c.ctx, c.negotiatedTimeout)
	defer cancel()
	password := req.password
	var err error
	if req.sessionID == 0 {
		password, err = c.createSession(ctx)
	} else if renewed != nil {
		err = c.resumeSession(ctx, renewed)
	}
	if err != nil {
		return err
	}

	if c.sessionID == 0 {
		// Clients recognize an expired session by a timeout of 0.
		c.negotiatedTimeout = 0
		password = make([]byte, passwordBytes)
	} else if err := c.tree.register(ctx, c); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.appendFrame(&c.output, func(e *encoder) {
		e.int32(0) // protocol version
		e.int32(int32(c.negotiatedTimeout / time.Millisecond))
		e.int64(c.sessionID)
		e.buffer(password)
		if req.hasReadOnly {
			e.bool(false) // read-only
		}
	})
	return nil
}

// syncBeyond is sync for a client that has seen a zxid on another node. It fails if the tree has not reached that zxid:
// otherwise the client would read an older state than before.
func (t *tree) syncBeyond(ctx context.Context, zxid int64) error {
	if err := t.sync(ctx); err != nil {
		return err
	}

	t.mu.RLock()
	defer t.mu.RUnlock()
	if uint64(zxid)>>zxidBatchIndexBits > t.revision {
		return errZxidAhead
	}
	return nil
}

// awaitClientClose half-closes the connection and waits for the client to close its side. Closing a socket with unread
// requests could make the client lose the last replies.
func (c *conn) awaitClientClose() {
	half, ok := c.netConn.(interface{ CloseWrite() error })
	if !ok || c.ctx.Err() != nil {
		return
	}
	if err := half.CloseWrite(); err != nil {
		return
	}

	_ = c.netConn.SetReadDeadline(time.Now().Add(lingerTimeout)) // see stopReading
	_, _ = io.Copy(io.Discard, c.netConn)                        // the client may have disconnected
}

// call is one client request, from its arrival until its reply.
type call struct {
	xid             int32 // request ID, chosen by the client
	op              int32
	arrived         time.Time
	body            decoder
	memory          memory.Reservation // used only by large requests
	backlogBytes    int                // see growBacklog
	write           *writeRequest      // nil unless the request is in the write queue
	unauthenticated bool               // the body was discarded: see readRequest
	failed          bool               // the cluster could not execute the request
	replied         bool               // guarded by conn.mu, like code
	code            int32
}

// blocksWrites reports whether later writes have to wait until the request is finished.
func (k *call) blocksWrites() bool { return k.write == nil && k.op != opPing }

// readCalls reads requests until the connection ends, and returns when all are finished. Writes, and the reads between them, are
// executed in batches. All other requests are executed when their reply is due, and later writes wait for that: otherwise a read
// would return what its own client wrote later, and credentials would not apply to the writes behind them.
func (c *conn) readCalls() {
	calls := make(chan *call, maxPendingCalls)
	var responder sync.WaitGroup
	defer responder.Wait()
	defer close(calls)
	responder.Go(func() { c.respondToCalls(calls) })

	lastRenewal := time.Now()
	for !c.closeRequested.Load() && c.setReadDeadline(c.negotiatedTimeout) {
		n, err := c.readLength(maxFrameBytes)
		if errors.Is(err, errFrameTooLong) {
			c.closeWithReason("request too large", "bytes", n, "limit", maxFrameBytes)
		}
		if err != nil {
			return
		}

		k := &call{arrived: time.Now()}
		// Any request renews the session, but at most 8 times per timeout; see leaseTTL.
		if k.arrived.Sub(lastRenewal) > c.negotiatedTimeout/8 {
			lastRenewal = k.arrived
			c.background.Go(c.renewLease)
		}

		if !c.readRequest(k, int(n)) {
			c.releaseCall(k)
			return
		}
		c.traffic.countReceived()
		// This cannot fail, because the goroutine above receives until calls is closed.
		admission.Send(context.Background(), c.server.meter, admission.MessageWindow, calls, k)
	}
}

// respondToCalls responds to requests in order and releases their memory, until calls is closed.
func (c *conn) respondToCalls(calls <-chan *call) {
	for k := range calls {
		c.respondToCall(k)
		c.flushAudit()
		c.traffic.countResponse(time.Since(k.arrived))
		if k.op != opPing {
			c.server.metrics.Record(c.outcomeOf(k), k.arrived, true /* timed */)
		}
		if k.blocksWrites() {
			c.pendingReads.Done()
		}
		c.releaseCall(k)
		notify.Wake(c.callFinished)
	}
}

// enqueue decodes a request and, if it is a write, submits it for execution. It returns false if the connection must
// close.
func (c *conn) enqueue(k *call, frame []byte) bool {
	k.body = decoder{unread: frame}
	k.xid = k.body.int32()
	k.op = k.body.int32()
	k.write = c.decodeWrite(k.op, &k.body)
	if k.body.failed {
		c.closeWithReason("malformed request")
		return false
	}

	if k.write == nil {
		k.write = c.queueRead(k)
	}
	if k.blocksWrites() {
		c.pendingReads.Add(1)
	}
	if k.write == nil {
		return true
	}
	if k.write.isRead() {
		return !c.authFailed.Load() && c.submit(k.write)
	}

	if k.op == opMulti && k.backlogBytes == 0 {
		// Release the memory that the parts do not need. The request is not in the backlog, so it must stay charged.
		needed := len(frame) + (1+len(k.write.parts))*callOverheadBytes
		k.memory.ForceResize(max(needed, memory.FreeBytes+1))
	}

	c.pendingReads.Wait()
	c.recheckCertificate()
	if c.authFailed.Load() || c.ctx.Err() != nil {
		return false
	}
	var err error
	k.write.login, err = gateway.ResolveLogin(c.ctx, c.server.cfg.Node, c.credentials)
	if err != nil {
		c.closeWithReason("authentication failed", "error", err)
		return false
	}

	if k.op == opCloseSession {
		c.closeRequested.Store(true)
	}
	k.write.frame = frame
	k.write.size = len(frame) + callOverheadBytes
	c.lastWriteDone = k.write.done
	c.largestWrite = max(c.largestWrite, len(frame))
	return c.submit(k.write)
}

// submit adds a request to the write queue. It returns false if the connection has to end.
func (c *conn) submit(w *writeRequest) bool {
	return admission.Send(c.ctx, c.server.meter, admission.ZooKeeperWrites, c.tree.writes, w)
}
