package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/workers"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// Transport connects this node to its peers. It is safe for concurrent use.
type Transport struct {
	cfg   Config
	began time.Time
	// processNonce is a random nonzero number that identifies this process; see duplicate.go.
	processNonce uint64
	ctx          context.Context //nolint:containedctx // canceled by Close
	cancel       context.CancelFunc

	// replicas is copy-on-write, so that the receive path can read it without a lock.
	replicas atomic.Pointer[map[uint32]*Replica]
	// handlers is indexed by method. Unregistered methods are nil.
	handlers       [256]atomic.Pointer[Handler]
	waitingMethods [256]atomic.Bool        // see HandleWaiting
	joinHandler    atomic.Pointer[Handler] // serves CallJoin requests
	calls          sync.Pool               // *call; not shared between transports, because calls have timers

	mu     sync.Mutex // guards peers, closed, writes to replicas, and wg.Add
	peers  map[string]*peer
	closed bool
	wg     sync.WaitGroup // every goroutine of the transport

	workers *workers.Pool // runs the handlers of requests

	plainAddrs       plainAddrs
	dialTunnelTarget atomic.Pointer[DialFunc] // see HandleTunnels
	recheckTunnels   notify.Signal            // signaled by DropUnwantedPeers

	connRefused notify.Signal // see ConnRefused

	handshakes chan struct{} // semaphore: connections that have not finished the handshake
}

// Open returns a transport that can dial other nodes. It accepts connections once Serve is called. The transport takes
// ownership of the listener.
func Open(cfg Config) (*Transport, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.setDefaults()

	t := &Transport{
		cfg:          cfg,
		began:        time.Now(),
		processNonce: rand.Uint64() | 1,
		peers:        make(map[string]*peer),
		plainAddrs:   plainAddrs{until: make(map[string]time.Time)},
		handshakes:   make(chan struct{}, maxHandshakes),
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.workers = workers.NewPool(&t.wg, t.ctx.Done())
	t.replicas.Store(&map[uint32]*Replica{})
	return t, nil
}

// Serve starts to accept peer connections in the background. First register the methods that peers may call with Handle.
func (t *Transport) Serve() { t.goRun(t.accept) }

// Handle registers the handler for a method's calls, and replaces the previous one. With nil, calls fail with
// ErrUnknownMethod. Running calls continue.
func (t *Transport) Handle(method uint8, h Handler) {
	if h == nil {
		t.handlers[method].Store(nil)
		return
	}
	t.handlers[method].Store(&h)
}

// HandleWaiting is Handle for a method whose calls wait in queues, which the handler has to bound. Under maxCalls, one long queue
// would keep the peer from joining any other.
func (t *Transport) HandleWaiting(method uint8, h Handler) {
	t.waitingMethods[method].Store(true)
	t.Handle(method, h)
}

// Close closes the replicas, the listener and all connections, and waits for all goroutines to exit. In-flight requests
// fail with ErrClosed.
func (t *Transport) Close() error {
	t.mu.Lock()
	if t.closed {
		t.mu.Unlock()
		t.wg.Wait()
		return nil
	}
	t.closed = true
	replicas := *t.replicas.Load()
	t.mu.Unlock()

	t.cancel()
	var errs []error
	if err := t.cfg.Listener.Close(); err != nil {
		errs = append(errs, fmt.Errorf("close listener: %w", err))
	}
	for _, r := range replicas {
		errs = append(errs, r.Close())
	}
	t.wg.Wait()
	return errors.Join(errs...)
}

// goRun runs f in a goroutine that Close waits for. It returns false when the
// transport has been closed.
func (t *Transport) goRun(f func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return false
	}
	t.wg.Go(f)
	return true
}

// peer returns the peer with that name, and creates it on first use. Requests to a node that is not a member of the cluster
// fail.
func (t *Transport) peer(node string) *peer {
	t.mu.Lock()
	p, ok := t.peers[node]
	if !ok {
		p = newPeer(t, node)
		if !t.cfg.IsMember(node) {
			t.mu.Unlock()
			close(p.removed)
			return p
		}
		t.peers[node] = p
	}

	start := !ok && !t.closed
	if start {
		t.wg.Go(p.heartbeats.run)
	}
	t.mu.Unlock()
	return p
}

// Monitor starts exchanging heartbeats with a member, so that LastHeard stays current even without other traffic.
func (t *Transport) Monitor(node string) { t.peer(node) }

// LastHeard returns when the last message from a node arrived, to within a second, or the zero time if none has.
func (t *Transport) LastHeard(node string) time.Time {
	return t.peerTime(node, func(p *peer) int64 { return p.lastHeard.Load() })
}

// LastConnRefused returns when dialing a node last failed with "connection refused", or the zero time if a dial has succeeded
// since. This detects a dead process immediately, but cannot tell it from a node that has moved to another address.
func (t *Transport) LastConnRefused(node string) time.Time {
	return t.peerTime(node, func(p *peer) int64 { return p.connRefused.Load() })
}

// ConnRefused returns a channel that is closed when LastConnRefused advances for any node.
func (t *Transport) ConnRefused() <-chan struct{} { return t.connRefused.Wait() }

// CertificateProblem returns why this node cannot connect to another one because of their certificates, or nil.
func (t *Transport) CertificateProblem(node string) error {
	t.mu.Lock()
	p := t.peers[node]
	t.mu.Unlock()
	if p == nil {
		return nil
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range p.links { // any order: one cause is enough
		if err := k.lastError(); secure.IsPermanent(err) {
			return err
		}
	}
	return nil
}

// peerTime converts the peer timestamp selected by load. It returns the zero time if the peer or timestamp is missing.
func (t *Transport) peerTime(node string, load func(*peer) int64) time.Time {
	t.mu.Lock()
	p, ok := t.peers[node]
	t.mu.Unlock()
	if !ok {
		return time.Time{}
	}

	since := load(p)
	if since == 0 {
		return time.Time{}
	}
	return t.began.Add(time.Duration(since))
}

// Connected reports whether Call currently has a connection to a peer.
func (t *Transport) Connected(node string) bool {
	c, _ := t.peer(node).link(classFast).currentConn() // the reason does not matter
	return c != nil
}

// Connecting reports whether the first attempt to connect, or to reconnect, to a peer is in progress. It starts that attempt
// if necessary.
func (t *Transport) Connecting(node string) bool {
	_, err := t.peer(node).link(classFast).currentConn()
	return errors.Is(err, errConnecting)
}

// Call runs the handler of a method on another node, or on this one, and returns its
// response of at most MaxFrameBytes. After an error other than a *RemoteError the handler may
// or may not have run.
func (t *Transport) Call(ctx context.Context, node string, method uint8, req []byte) ([]byte, error) {
	if node == t.cfg.Node {
		h := t.handlers[method].Load()
		if h == nil {
			return nil, ErrUnknownMethod
		}
		return (*h)(ctx, node, req)
	}
	return t.peer(node).link(classFast).call(ctx, method, req)
}

// CallBulk is Call for large responses from another node. It uses the connection for snapshots, so that they delay no
// urgent message.
func (t *Transport) CallBulk(ctx context.Context, node string, method uint8, req []byte) ([]byte, error) {
	return t.peer(node).link(classSnapshot).call(ctx, method, req)
}

// call implements Transport.Call on this link.
func (k *link) call(ctx context.Context, method uint8, req []byte) ([]byte, error) {
	timeout := callTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline)
	}

	callReq := &peerpb.CallRequest{Method: uint32(method), Body: req, TimeoutMs: uint64(max(timeout.Milliseconds(), 1))}
	cl, err := k.roundTrip(ctx.Done(), timeout, kindCall, callReq)
	if err != nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return nil, err
	}
	defer k.peer.transport.freeCall(cl)

	var resp peerpb.CallResponse
	if err := resp.UnmarshalVTUnsafe(bytes.Clone(cl.body)); err != nil {
		return nil, fmt.Errorf("decode response from node %s: %w", k.peer.node, err)
	}
	return resp.Body, nil
}

// register adds a replica.
func (t *Transport) register(r *Replica) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return ErrClosed
	}
	old := *t.replicas.Load()
	if _, ok := old[r.cfg.ShardID]; ok {
		return fmt.Errorf("group %d: %w", r.cfg.ShardID, ErrReplicaExists)
	}

	replicas := maps.Clone(old)
	replicas[r.cfg.ShardID] = r
	t.replicas.Store(&replicas)
	t.wg.Go(r.appendLoop)
	return nil
}

// deregister removes a replica, so that no new request finds it.
func (t *Transport) deregister(r *Replica) {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := *t.replicas.Load()
	if old[r.cfg.ShardID] != r {
		return
	}

	replicas := maps.Clone(old)
	delete(replicas, r.cfg.ShardID)
	t.replicas.Store(&replicas)
}

// maxKeptBody is the largest response whose buffer is kept with a reused call.
const maxKeptBody = 16 << 10

func (t *Transport) newCall(timeout time.Duration) *call {
	cl, ok := t.calls.Get().(*call)
	if !ok {
		return &call{done: make(chan struct{}, 1), timer: time.NewTimer(timeout)}
	}
	cl.timer.Reset(timeout)
	return cl
}

// freeCall returns a call to the pool. The caller ensures that no response can still reach it.
func (t *Transport) freeCall(cl *call) {
	cl.timer.Stop()
	cl.err = nil
	cl.code = failureNone
	if cap(cl.body) > maxKeptBody {
		cl.body = nil
	}
	t.calls.Put(cl)
}
