package concurrency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

// Closing a session must not release a lock while code still relies on it. The first call of Close cancels Session.ctx, which
// rejects new calls and cancels those in progress, and starts shutDown:
//
//  1. Wait for Session.calls: the calls that may acquire something, and the user functions that Do runs. Leases are still
//     renewed meanwhile, because renewals use Session.background.
//  2. Revoke all leases, which releases the locks and deletes the session's keys.
//  3. Wait for Session.releases: unlocks, queue batches and clean-ups in progress.
//  4. Cancel Session.background, and wait for the renewal loop to exit.
//
// Each call of Close only waits for these steps, with its own deadline. If all of them time out, the last one cancels
// Session.background early, so that the remaining leases expire.

// Close ends the session and releases its locks and keys. It may be called at any time, concurrently, and more than
// once.
//
// Close first cancels the contexts of the functions that Do, Lead and Once are running, and waits for them and for Work to return.
// Until then the session keeps all its locks. Close cannot wait for work under a lock from Lock or Campaign: stop that
// work first.
//
// Close waits until the deadline of ctx, or for five seconds if ctx has no deadline or is done. So a canceled context
// does not prevent the release. When the time is up, Close returns an error, and what is left expires within the TTL.
// See client.Revoke for other errors. A lost session releases nothing: its leases expire.
//
// A running function that calls Close must pass its own context, or one derived from it. Close then returns nil
// immediately, and finishes in the background.
func (s *Session) Close(ctx context.Context) error {
	s.closers.Add(1)
	s.closeOnce.Do(func() {
		close(s.closing)
		s.cancel(ErrSessionClosed)
		go s.shutDown()
	})

	// A function of this session would wait for itself, so finish in the background.
	running, _ := ctx.Value(functionKey{s}).(*atomic.Bool)
	if running != nil && running.Load() {
		go func() { _ = s.awaitShutDown(ctx) }() // another call of Close returns the result
		return nil
	}
	return s.awaitShutDown(ctx)
}

// awaitShutDown waits for shutDown on behalf of one call of Close. The last call that gives up stops the renewals.
func (s *Session) awaitShutDown(ctx context.Context) error {
	ctx, cancel := closeContext(ctx)
	defer cancel()
	select {
	case <-s.closed:
		return s.closeErr
	case <-ctx.Done():
	}

	cause := fmt.Errorf("%w: the release did not finish in time", client.ErrUnavailable)
	if !s.calls.isDrained() {
		cause = errors.New("a function or call that uses the session has not returned")
	}
	if s.closers.Add(-1) == 0 {
		s.stopBackground(ErrSessionClosed)
	}
	return fmt.Errorf("close session: %w: %w", cause, context.Cause(ctx))
}

// closeContext returns the context that bounds Close. It keeps a deadline of parent that has not passed, but outlives a
// cancellation by cleanUpTimeout: the context of a process that shuts down is usually canceled.
func closeContext(parent context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := parent.Deadline()
	if !ok || !time.Now().Before(deadline) {
		deadline = time.Now().Add(cleanUpTimeout)
	}

	ctx, cancel := context.WithDeadline(context.WithoutCancel(parent), deadline)
	stop := context.AfterFunc(parent, func() {
		if time.Until(deadline) > cleanUpTimeout && notify.Pause(ctx, cleanUpTimeout) == nil {
			cancel()
		}
	})
	return ctx, func() {
		stop()
		cancel()
	}
}

// shutDown releases everything once s.ctx has ended. It outlives Close only if Close has given up.
func (s *Session) shutDown() {
	defer close(s.closed)
	// The order matters: no lock is released while a function may rely on it, and no lease is added after revokeAll.
	s.calls.drain()
	// A lost session lets its leases expire, because the holders of its locks may not have stopped yet.
	if !s.isLost() {
		s.closeErr = s.revokeAll()
	}
	s.releases.drain()
	s.stopBackground(ErrSessionClosed)
	s.renewing.Wait()
	s.stopOnReplaced()
}

// revokeAll stops renewing all leases and revokes them. It returns the first error.
func (s *Session) revokeAll() error {
	s.mu.Lock()
	var leases []uint64
	for r := range s.renewals {
		leases = append(leases, r.lease)
	}
	clear(s.renewals)
	s.mu.Unlock()

	slices.Sort(leases)
	leases = slices.Compact(leases)
	if len(leases) == 0 {
		return nil
	}

	// Config.Timeout of the client must not end the attempts while Close still waits and the leases still exist.
	ctx, cancel := context.WithTimeout(s.background, max(s.ttl, cleanUpTimeout))
	defer cancel()
	errs := forEachLease(leases, func(id uint64) error { return s.revokeLease(ctx, id) })
	return cmp.Or(errs...)
}

// revokeLease revokes a lease. A lease that no longer exists is not an error.
func (s *Session) revokeLease(ctx context.Context, id uint64) error {
	if err := s.client.Revoke(ctx, id); !errors.Is(err, client.ErrLeaseNotFound) {
		return err
	}
	return nil
}

// beginCall makes Close wait until the caller calls s.calls.leave. It fails if the session has ended.
func (s *Session) beginCall() error {
	if s.ctx.Err() != nil || !s.calls.enter() {
		return s.Err()
	}
	// An idle renewLoop does not update the clock, and an earlier suspension must not count against a new lease.
	s.pollClock()
	return nil
}

// functionKey is the context key that marks the functions of a session. Its value is an *atomic.Bool, which is true
// while the function runs.
type functionKey struct{ session *Session }

// beginFunction returns the context for a function of Do, which also ends with the session. Close releases nothing until
// the caller calls end. beginFunction fails if the session has ended.
func (s *Session) beginFunction(ctx context.Context) (_ context.Context, end func(), err error) {
	if err := s.beginCall(); err != nil {
		return nil, nil, err
	}

	running := new(atomic.Bool)
	running.Store(true)
	ctx, stop := s.withSession(context.WithValue(ctx, functionKey{s}, running))
	return ctx, func() {
		running.Store(false)
		stop()
		s.calls.leave()
	}, nil
}

// cleanUp runs do in the background to release whatever a failed call left behind, which would otherwise stay locked for
// the lifetime of the session. It retries until do succeeds, the session is lost, or Close gives up. It is a no-op once
// Close has finished.
func (s *Session) cleanUp(do func(ctx context.Context) error) {
	s.releases.spawn(func() {
		retry := backoff.Policy{Min: retryPause, Max: cleanUpTimeout}
		for pause := retry.Min; s.background.Err() == nil; pause = retry.Next(pause) {
			ctx, cancel := context.WithTimeout(s.background, cleanUpTimeout)
			err := do(ctx)
			cancel()

			released := err == nil || errors.Is(err, client.ErrNotHeld)
			permanent := errors.Is(err, client.ErrRequestExpired) || errors.Is(err, client.ErrClosed)
			if released || permanent {
				return
			}
			_ = notify.Pause(s.background, pause) // the loop checks the context
		}
	})
}

// gate counts operations in progress. Unlike a sync.WaitGroup, it may be entered at any time: it admits operations
// until drain has found none in progress, and rejects all later ones. So an operation that has entered can always
// start another.
type gate struct {
	mu      sync.Mutex    // guards count
	count   int           // operations in progress, plus one until drain is called
	drained chan struct{} // closed when count reaches 0
}

func newGate() *gate { return &gate{count: 1, drained: make(chan struct{})} }

// enter begins an operation, which must call leave. It returns false if the gate is drained.
func (g *gate) enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.count == 0 {
		return false
	}
	g.count++
	return true
}

func (g *gate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.count--
	if g.count == 0 {
		close(g.drained)
	}
}

// spawn runs an operation in a new goroutine. It returns false, without running it, if the gate is drained.
func (g *gate) spawn(operation func()) bool {
	if !g.enter() {
		return false
	}
	go func() {
		defer g.leave()
		operation()
	}()
	return true
}

// drain waits until no operation is in progress. It must be called only once.
func (g *gate) drain() {
	g.leave()
	<-g.drained
}

func (g *gate) isDrained() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.count == 0
}
