package concurrency

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// A session must report the loss of a lease before the cluster can give its lock to another client. It therefore measures each
// lease from the time at which it sent the last successful grant or renewal. With a TTL of 30 s:
//
//	 0 s  The request is sent. The cluster's timer starts later, when the request arrives.
//	10 s  renewLoop renews all leases of the session, and retries after failures.
//	27 s  If no renewal has succeeded, the session is lost and Done is closed (validUntil).
//	30 s  This is the earliest time at which the cluster can expire the lease.
//
// Renewals run in their own goroutine, so that a hanging request cannot delay the report. close.go describes the shutdown.

// DefaultTTL is the default for TTL.
const DefaultTTL = 10 * time.Second

const (
	// Leases are renewed renewalsPerTTL times per TTL. The session treats them as expired TTL/marginFraction before the
	// cluster does, because clocks run at different speeds.
	renewalsPerTTL = 3
	marginFraction = 10
	// clockCheckInterval is the longest time between two checks of the clock, because timers stop while the host
	// is suspended.
	clockCheckInterval = time.Second
	// retryPause is the backoff after a failed renewal.
	retryPause = 250 * time.Millisecond
	// cleanUpTimeout bounds Close if its context is done or has no deadline, and each attempt to release what a failed
	// call may have acquired.
	cleanUpTimeout = 5 * time.Second
	// maxConcurrentLeaseCalls bounds the renewals or revocations in progress. Each lock has a lease, and a session with many
	// locks must not exhaust client.Config.MaxPending or the streams of a connection.
	maxConcurrentLeaseCalls = 8192
)

// SessionOption is an option for NewSession.
type SessionOption func(*Session)

// TTL is how long the locks and keys of the session exist after it has stopped renewing them, for example because the
// process has died. It must be at least a second. Default: DefaultTTL.
func TTL(ttl time.Duration) SessionOption { return func(s *Session) { s.ttl = ttl } }

// Owner is the name under which the session holds its locks. Others can read it. Default: the host and the process
// id.
func Owner(owner string) SessionOption { return func(s *Session) { s.owner = owner } }

// Session holds locks and keys for a process and renews their leases. If any lease is lost, the session is lost: it
// closes Done and stops renewing the other leases, which expire slightly later so that their users have time to stop.
// If another client releases one of its locks, only that lock is lost. The same applies to an expiry that Unlock is the
// first to detect. A Session is safe for concurrent use.
type Session struct {
	client *client.Client
	ttl    time.Duration
	owner  string

	// background is the context of renewals and clean-ups. It ends when the session is lost, and when Close has
	// finished or given up.
	background     context.Context //nolint:containedctx // see above
	stopBackground context.CancelCauseFunc
	// ctx is a child of background that ends as soon as Close is called.
	ctx    context.Context //nolint:containedctx // see above
	cancel context.CancelCauseFunc

	hostClock
	wake           chan struct{} // wakes an idle renewLoop; capacity 1
	stopOnReplaced func()        // unregisters the callback for replaced clusters

	// See shutDown for the order in which these end.
	calls     *gate          // calls that may acquire something, and the functions of Do
	releases  *gate          // calls and goroutines that release something
	renewing  sync.WaitGroup // renewLoop and its goroutines
	renewOnce sync.Once      // starts renewLoop with the first lease
	closing   chan struct{}  // closed by Close, even if the session is lost
	closeOnce sync.Once      // starts shutDown
	closers   atomic.Int32   // number of calls of Close that wait for shutDown
	closed    chan struct{}  // closed when shutDown has finished
	closeErr  error          // set before closed is closed

	mu              sync.Mutex              // guards the fields below
	sharedLeases    map[uint16]*sharedLease // leases not bound to one lock, by slot or keyLeaseSlot
	renewals        map[renewal]time.Time   // the conservative expiry time of each, on the clock of Session.now
	freeLossSignals []*lossSignal           // reusable signals of unlocked locks; see lossSignal
	renewLoopIdle   bool                    // renewLoop has found renewals empty, and waits for wake
	lost            bool                    // see isLost

	participants map[string]participant          // participants of double barriers, by key
	acquisitions map[lockOwner]*acquisitionCount // reentrant locks
}

// renewal is a lease that the session renews, either for itself or for a lock. A renewal for a lock names its token, and so
// fails after an eviction. A shared lease has a renewal of its own, and one for each of its reentrant locks.
type renewal struct {
	lease uint64
	lock  *Held // nil if the session is lost with the lease
}

// defaultOwner is cached, because reading the host's name is a system call.
var defaultOwner = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	return fmt.Sprintf("%s/%d", host, os.Getpid())
})

// NewSession returns a session, which the caller must close. It sends no requests until it needs a lease. Errors:
// client.ErrInvalid for an invalid TTL.
func NewSession(c *client.Client, opts ...SessionOption) (*Session, error) {
	s := &Session{
		client:       c,
		ttl:          DefaultTTL,
		wake:         make(chan struct{}, 1),
		calls:        newGate(),
		releases:     newGate(),
		closing:      make(chan struct{}),
		closed:       make(chan struct{}),
		sharedLeases: make(map[uint16]*sharedLease),
		renewals:     make(map[renewal]time.Time),
		participants: make(map[string]participant),
		acquisitions: make(map[lockOwner]*acquisitionCount),
	}
	for _, opt := range opts {
		opt(s)
	}

	if s.ttl < client.MinLeaseTTL || s.ttl > client.MaxLeaseTTL {
		return nil, fmt.Errorf("session: %w: TTL %v, must be %v to %v",
			client.ErrInvalid, s.ttl, client.MinLeaseTTL, client.MaxLeaseTTL)
	}
	if s.owner == "" {
		s.owner = defaultOwner()
	}

	s.background, s.stopBackground = context.WithCancelCause(context.Background())
	s.ctx, s.cancel = context.WithCancelCause(s.background)
	s.pollClock()

	// In the new cluster, the same IDs may identify other clients' leases, so they must not be renewed.
	s.stopOnReplaced = c.Internal().OnReplaced(func() { s.endAsLost(client.ErrClusterReplaced) })
	return s, nil
}

// Client returns the client that the session uses.
func (s *Session) Client() *client.Client { return s.client }

// Done returns a channel that is closed when the session is lost or closed.
func (s *Session) Done() <-chan struct{} { return s.ctx.Done() }

// Err returns ErrSessionLost or ErrSessionClosed once Done is closed, else nil.
func (s *Session) Err() error { return context.Cause(s.ctx) }

// Lease returns a lease for keys that should be deleted when the session ends (see client.WithLease). Errors:
// ErrSessionLost, ErrSessionClosed, and any error from client.Grant.
func (s *Session) Lease(ctx context.Context) (uint64, error) {
	// The session cannot tell when the caller is done with this lease, so it never drops it.
	lease, err := s.useSharedLease(ctx, keyLeaseSlot, nil)
	if err != nil {
		return 0, err
	}
	return lease.id, nil
}

// keepRenewed makes the session renew a lease that was requested at requestedAt. lock may be nil. The caller has entered
// s.calls.
func (s *Session) keepRenewed(ctx context.Context, id uint64, requestedAt time.Time, lock *Held) error {
	if s.now().Sub(requestedAt) > s.ttl/renewalsPerTTL { // the lease may expire soon
		requestedAt = s.now()
		if _, err := s.client.KeepAlive(ctx, id); err != nil {
			return err
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.renewals[renewal{id, lock}] = s.validUntil(requestedAt)
	s.renewOnce.Do(func() { s.renewing.Go(s.renewLoop) })
	if s.renewLoopIdle {
		notify.Wake(s.wake)
	}
	return nil
}

// stopRenewing undoes keepRenewed.
func (s *Session) stopRenewing(id uint64, lock *Held) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.renewals, renewal{id, lock})
}

// reportEviction reports that another client has released a lock. It does nothing once the holder has begun to release it,
// because the lock's signal may then belong to another lock.
func (s *Session) reportEviction(lock *Held) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := renewal{lock.lease, lock}
	if _, kept := s.renewals[r]; kept {
		delete(s.renewals, r)
		lock.reportLoss()
	}
}

// validUntil returns a conservative expiry time for a lease whose renewal was sent at the given time. The cluster measures
// the TTL from the request's arrival, which is later.
func (s *Session) validUntil(sent time.Time) time.Time {
	return sent.Add(s.ttl - s.ttl/marginFraction)
}

// collectLeasesOrMarkIdle returns all leases to renew, and the earliest of their expiry times. If there are none, it marks
// the renew loop as idle, so that keepRenewed wakes it.
func (s *Session) collectLeasesOrMarkIdle() (leases []renewal, validUntil time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	leases = make([]renewal, 0, len(s.renewals))
	for r, expiry := range s.renewals { // the order does not matter
		leases = append(leases, r)
		if validUntil.IsZero() || expiry.Before(validUntil) {
			validUntil = expiry
		}
	}
	s.renewLoopIdle = len(leases) == 0
	return leases, validUntil
}

// renewLoop renews the leases until the session is lost, or Close has finished or given up.
func (s *Session) renewLoop() {
	var retryAt time.Time // no renewal starts before then
	renewed := make(chan error, 1)
	renewing := false
	for {
		s.pollClock()
		leases, validUntil := s.collectLeasesOrMarkIdle()
		now := s.now()
		// Count from the oldest request, not from its response: a slow renewal must not leave less time for the next.
		oldestRequestAt := validUntil.Add(s.ttl/marginFraction - s.ttl)
		next := oldestRequestAt.Add(s.ttl / renewalsPerTTL)
		if next.Before(retryAt) {
			next = retryAt
		}

		var wake <-chan time.Time // nil while there are no leases
		if len(leases) > 0 {
			if !now.Before(validUntil) {
				s.endAsLost(errors.New("its leases were not renewed in time"))
				return
			}
			if !renewing && !now.Before(next) {
				renewing = true
				s.renewing.Go(func() { renewed <- s.renewAll(leases, validUntil.Sub(now)) })
			}

			wakeAt := validUntil
			if !renewing && next.Before(wakeAt) {
				wakeAt = next
			}
			wake = time.After(min(wakeAt.Sub(now), clockCheckInterval))
		}

		select {
		case <-wake:
		case <-s.wake:
		case err := <-renewed:
			renewing = false
			switch {
			case errors.Is(err, client.ErrLeaseNotFound), errors.Is(err, client.ErrClosed):
				s.endAsLost(err)
				return
			case errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrUnauthenticated): // this may take long to fix
				retryAt = s.now().Add(s.ttl / marginFraction)
			case err != nil:
				retryAt = s.now().Add(min(retryPause, s.ttl/marginFraction))
			}
		case <-s.background.Done():
			return
		}
	}
}

// renewAll renews leases in parallel. timeLeft is the time until the first of them expires: the client retries by itself,
// and an earlier timeout would only discard slow responses. renewAll returns ErrLeaseNotFound if the session is lost with
// one of the leases, or else any other error.
func (s *Session) renewAll(leases []renewal, timeLeft time.Duration) error {
	ctx, cancel := context.WithTimeout(s.background, timeLeft)
	defer cancel()

	var renewErr error
	errs := forEachLease(leases, func(r renewal) error { return s.renew(ctx, r) })
	for _, err := range errs {
		if err != nil && !errors.Is(renewErr, client.ErrLeaseNotFound) {
			renewErr = err
		}
	}
	return renewErr
}

// renew renews one lease. It returns ErrLeaseNotFound only if the session is lost with the lease.
func (s *Session) renew(ctx context.Context, r renewal) (err error) {
	sent := s.now()
	if r.lock == nil {
		_, err = s.client.KeepAlive(ctx, r.lease)
	} else {
		_, err = s.client.RenewLock(ctx, r.lock.name, r.lock.token, r.lease)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	validUntil, kept := s.renewals[r]
	isGone := errors.Is(err, client.ErrNotHeld) || errors.Is(err, client.ErrLeaseNotFound)
	switch {
	case !kept: // the lease was released with its lock
		return nil
	case err == nil:
		s.renewals[r] = s.validUntil(sent)
	case isGone && r.lock != nil && !s.pollExpired(validUntil):
		// The lease has not expired, so another client has released the lock, which also revokes a dedicated lease.
		delete(s.renewals, r)
		r.lock.reportLoss()
		return nil
	}
	return err
}

// forEachLease calls fn for each lease, at most maxConcurrentLeaseCalls at a time, and returns the results.
func forEachLease[Lease any](leases []Lease, fn func(Lease) error) []error {
	errs := make([]error, len(leases))
	var next atomic.Int64
	var workers sync.WaitGroup
	for range min(len(leases), maxConcurrentLeaseCalls) {
		workers.Go(func() {
			for {
				i := next.Add(1) - 1
				if i >= int64(len(leases)) {
					return
				}
				errs[i] = fn(leases[i])
			}
		})
	}
	workers.Wait()
	return errs
}

// endAsLost ends the session because a lease is lost.
func (s *Session) endAsLost(cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lost = true
	s.stopBackground(fmt.Errorf("%w: %w", ErrSessionLost, cause))
}

// isLost reports whether the session is lost. Unlike Err, it also reports a loss after Close was called.
func (s *Session) isLost() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lost
}

// withSession returns a context that ends with ctx, or when the session is lost or closed.
func (s *Session) withSession(ctx context.Context) (context.Context, func()) {
	return endingWith(ctx, s.ctx)
}

// endingWith returns a child of ctx that is also canceled when other is done.
func endingWith(ctx, other context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}
