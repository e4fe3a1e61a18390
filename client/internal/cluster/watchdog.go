package cluster

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
)

// Watchdog cancels an attempt at a node that has stopped responding, but not one that is merely slow. If a response is
// overdue, it probes the node.
type Watchdog struct {
	cluster *Cluster
	node    *Node
	ctx     context.Context //nolint:containedctx // the attempt's context
	cancel  context.CancelCauseFunc
	timer   *time.Timer
	probes  sync.WaitGroup

	mu    sync.Mutex // guards armed
	armed bool       // the attempt is waiting for a response
}

// WatchNode returns an armed Watchdog. It ends the attempt by calling cancel with ErrNoResponse.
func (c *Cluster) WatchNode(ctx context.Context, n *Node, cancel context.CancelCauseFunc) *Watchdog {
	w := &Watchdog{
		cluster: c,
		node:    n,
		ctx:     ctx,
		cancel:  cancel,
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = true
	w.timer = time.AfterFunc(n.probeTimeout(), w.onTimeout)
	return w
}

// Arm starts waiting for the next response.
func (w *Watchdog) Arm() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = true
	w.timer.Reset(w.node.probeTimeout())
}

// Disarm stops waiting, because the response has arrived.
func (w *Watchdog) Disarm() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = false
	w.timer.Stop()
}

// Stop cancels the attempt's context and waits for running probes.
func (w *Watchdog) Stop() {
	w.Disarm()
	w.cancel(nil)
	w.probes.Wait()
}

// onTimeout probes the node when a response is overdue.
func (w *Watchdog) onTimeout() {
	w.mu.Lock()
	armed := w.armed && w.ctx.Err() == nil
	if armed {
		w.probes.Add(1)
	}
	w.mu.Unlock()
	if !armed {
		return
	}

	defer w.probes.Done()
	alive := w.cluster.probe(w.ctx, w.node)

	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.armed {
		return // the response arrived during the probe
	}
	if alive {
		w.timer.Reset(w.node.probeTimeout())
		return
	}

	if w.ctx.Err() == nil {
		w.node.avoid()
	}
	w.cancel(ErrNoResponse)
}

// nodeProbe is an in-flight health check, shared by all of the node's watchdogs.
type nodeProbe struct {
	done  chan struct{}
	alive bool // set before done is closed
}

// probe reports whether the node is alive. Concurrent callers share one health check: thousands of attempts may be overdue
// on a busy node, and a check for each would add to its load.
func (c *Cluster) probe(ctx context.Context, n *Node) bool {
	n.mu.Lock()
	if n.closed {
		n.mu.Unlock()
		return false
	}

	p := n.runningProbe
	if p == nil {
		p = &nodeProbe{done: make(chan struct{})}
		n.runningProbe = p
		c.running.Go(func() {
			p.alive = c.checkAlive(n)
			close(p.done)
			if p.alive && c.proxyNode != nil {
				// Each user's idle watch stream has a watchdog, so keep the result for a tick.
				_ = notify.Pause(c.ctx, c.cfg.AttemptTimeout/ticksPerAttempt)
			}

			n.mu.Lock()
			n.runningProbe = nil
			n.mu.Unlock()
		})
	}
	n.mu.Unlock()

	select {
	case <-p.done:
		return p.alive
	case <-ctx.Done():
		return false
	}
}

// checkAlive reports whether the node responds to a health check, or sends anything else in the meantime: on a busy
// connection, the response is queued behind all other streams' data.
func (c *Cluster) checkAlive(n *Node) bool {
	ctx, cancel := context.WithTimeout(c.ctx, n.probeTimeout())
	defer cancel()
	l, err := n.verifiedLink(ctx)
	if err != nil {
		return false
	}

	reads := l.readCount.Load()
	began := time.Now()
	_, err = healthpb.NewHealthClient(l.conn).Check(ctx, &healthpb.HealthCheckRequest{})
	switch status.Code(err) {
	case codes.DeadlineExceeded:
		return l.readCount.Load() > reads
	case codes.Unavailable, codes.Canceled:
		return false
	}
	n.latency.observe(c, time.Since(began))
	return true // any response shows that the node is alive
}
