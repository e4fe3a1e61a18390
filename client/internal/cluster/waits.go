package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
)

const (
	// Nodes allow 16,384 streams on a connection, and gRPC blocks further calls until one ends. So only
	// the first maxWaitsOnMainLink waits share the connection of all other calls. The rest go to overflow connections,
	// with maxWaitsOnOverflowLink each.
	maxWaitsOnMainLink     = 1024
	maxWaitsOnOverflowLink = 16_000

	// A partitioned or unresponsive node cannot report that it has lost the leadership. So the client checks every
	// WaitCheckInterval whether it knows of another leader, and polls the shard's replicas every waitPollInterval.
	WaitCheckInterval = time.Second
	waitPollInterval  = 5 * time.Second
)

// ErrWaitInterrupted means that a wait should be retried immediately, because the leader, the connection or the client's
// credentials have changed.
var ErrWaitInterrupted = errors.New("the wait was interrupted")

// Waits runs the RPCs that occupy a stream for an unlimited time, such as waits for locks. Any number of them can run
// without blocking other calls. The zero value is ready for use.
type Waits struct {
	mu     sync.Mutex           // guards byLink and everything in it
	byLink map[*link]*nodeWaits // by the main link of the node
}

// nodeWaits tracks the waits on one node. They are interrupted when the node's main link closes, since only that link is
// checked for liveness.
type nodeWaits struct {
	main     waitLink
	overflow []*waitLink
	shards   map[*routing]*shardWaits
}

// waitLink is a link and the number of waits that use it.
type waitLink struct {
	*link
	waits int
}

// shardWaits tracks the waits for one shard on one node.
type shardWaits struct {
	ctx       context.Context //nolint:containedctx // ends when the waits are interrupted
	interrupt context.CancelFunc
	waits     int
}

// Run calls rpc at a replica of sh, and returns its error, or ErrWaitInterrupted if it had to cancel rpc.
func (w *Waits) Run(ctx context.Context, sh *Shard, rep *Replica, rpc func(context.Context, *grpc.ClientConn) error) error {
	n := rep.Node
	connectCtx, cancel := context.WithTimeout(ctx, n.cluster.cfg.AttemptTimeout)
	defer cancel()
	main, err := n.verifiedLink(connectCtx)
	if err != nil {
		return err
	}

	l, shared, err := w.begin(main, sh.routing)
	if err != nil {
		return err
	}
	defer w.end(l, shared)

	ctx, cancel = context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(shared.ctx, cancel)
	defer stop()

	err = l.connect(ctx)
	if err == nil {
		err = rpc(ctx, l.conn)
	}
	if err != nil && shared.ctx.Err() != nil {
		return ErrWaitInterrupted
	}
	return err
}

// connect returns once the link is connected to a process of the client's cluster.
func (l *waitLink) connect(ctx context.Context) error {
	if l.isVerified() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	if err := l.verify(ctx); err != nil {
		return fmt.Errorf("%w: cannot open another connection to %s: %w", ErrNotSent, l.node(), err)
	}
	return nil
}

// begin registers a wait for a shard, given the node's main link, and returns the link to use.
func (w *Waits) begin(main *link, sh *routing) (*waitLink, *shardWaits, error) {
	w.mu.Lock()
	defer w.mu.Unlock()

	nw := w.byLink[main]
	if nw == nil {
		nw = &nodeWaits{main: waitLink{link: main}, shards: make(map[*routing]*shardWaits)}
		loginReplaced := main.node().LoginReplaced()
		started := main.node().Go(func() { w.monitor(nw, loginReplaced) })
		if !started {
			return nil, nil, ErrNotSent
		}
		if w.byLink == nil {
			w.byLink = make(map[*link]*nodeWaits)
		}
		w.byLink[main] = nw
	}

	l, err := nw.linkWithCapacity()
	if err != nil {
		return nil, nil, err
	}
	shared := nw.shards[sh]
	if shared == nil {
		shared = new(shardWaits)
		shared.ctx, shared.interrupt = context.WithCancel(context.Background())
		nw.shards[sh] = shared
	}

	l.waits++
	shared.waits++
	return l, shared, nil
}

func (w *Waits) end(l *waitLink, shared *shardWaits) {
	w.mu.Lock()
	defer w.mu.Unlock()
	l.waits--
	shared.waits--
}

// linkWithCapacity returns a link for one more wait, and adds an overflow link if necessary. The caller holds Waits.mu.
func (nw *nodeWaits) linkWithCapacity() (*waitLink, error) {
	if nw.main.waits < maxWaitsOnMainLink {
		return &nw.main, nil
	}
	for _, l := range nw.overflow {
		if l.waits < maxWaitsOnOverflowLink && !l.hasEnded() {
			return l, nil
		}
	}

	n := nw.main.node()
	n.mu.Lock()
	defer n.mu.Unlock()
	l, err := n.newLink()
	if err != nil {
		return nil, err
	}
	added := &waitLink{link: l}
	nw.overflow = append(nw.overflow, added)
	return added, nil
}

// monitor checks the waits at a node until none is left. One goroutine does so for all of them, so an idle wait costs
// no CPU.
func (w *Waits) monitor(nw *nodeWaits, loginReplaced <-chan struct{}) {
	c := nw.main.node().cluster
	for {
		interruptAll := true
		select {
		case <-c.ctx.Done():
		case <-loginReplaced:
		case <-time.After(WaitCheckInterval):
			interruptAll = nw.main.hasEnded()
		}

		unused, done := w.check(nw, interruptAll)
		for _, l := range unused {
			l.close()
		}
		if done {
			return
		}
	}
}

// check interrupts the waits for shards whose leader has moved, or all waits if interruptAll is set. It returns the
// overflow links to close. If no waits remain, it removes nw and sets done.
func (w *Waits) check(nw *nodeWaits, interruptAll bool) (unused []*waitLink, done bool) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for sh, shared := range nw.shards {
		if interruptAll || shared.waits == 0 || sh.prefersOtherNode(nw.main.node()) {
			shared.interrupt()
			delete(nw.shards, sh)
			continue
		}
		sh.MarkUsed()
		sh.pollReplicas(waitPollInterval)
	}
	if len(nw.shards) == 0 {
		delete(w.byLink, nw.main.link)
		return nw.overflow, true
	}

	nw.overflow = slices.DeleteFunc(nw.overflow, func(l *waitLink) bool {
		if l.waits == 0 {
			unused = append(unused, l)
		}
		return l.waits == 0
	})
	return unused, false
}

// prefersOtherNode reports whether calls should go to a node other than n. An unknown leader is not sufficient: a single
// failed call makes the client forget the leader, and that must not restart all waits.
func (s *routing) prefersOtherNode(n *Node) bool {
	if s.leader.Load() == nil && !n.avoided() {
		return false
	}
	next := s.PickReplica()
	return next != nil && next.Node != n
}
