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
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/slot"
)

// Mutexes, read-write locks and semaphores are all the cluster's lock, with different fields of client.LockRequest set. An
// acquisition goes through these steps:
//
//  1. AcquireLock queues the request and returns its fencing token. The request gets a dedicated lease, unless it is
//     reentrant: then it uses the session's shared lease for the lock's slot.
//  2. The session starts to renew the lease, and AwaitLock waits for the request's turn.
//  3. Unlock stops renewing a dedicated lease, and calls ReleaseLock.
//
// AcquireLock and ReleaseLock can fail with an unknown outcome, for example on a timeout. Ignoring that could leave a lock held
// that no caller knows about, and a blind retry could release a reentrant lock twice. So the session first settles such a
// request, which reveals whether it was executed and prevents a later execution. See releaseUnknown and tryRelease.

// LockOption is an option for any kind of lock.
type LockOption func(*client.LockRequest)

// Value sets data that others can read in the lock's state.
func Value(value []byte) LockOption {
	value = slices.Clone(value)
	return func(r *client.LockRequest) { r.Value = value }
}

// Reentrant lets the same owner acquire the lock again. Each acquisition needs its own Unlock. If the owner is "", the
// session is the owner. Upgrading a shared lock to an exclusive one would deadlock, and fails with ErrShared.
//
// If the cluster forgets the outcome of a Lock or Unlock before the session learns it (client.ErrRequestExpired), the session
// is lost, and the lock is released after the TTL.
func Reentrant(owner string) LockOption {
	return func(r *client.LockRequest) {
		r.Reentrant = true
		if owner != "" {
			r.Owner = owner
		}
	}
}

// Delay keeps the lock unavailable for up to an hour after its holder is lost. Use it for work that outlives its
// process and cannot be fenced.
func Delay(d time.Duration) LockOption { return func(r *client.LockRequest) { r.Delay = d } }

// Mutex is a lock with one holder at a time.
type Mutex struct {
	session *Session
	name    string
	request client.LockRequest
}

// Mutex returns the lock with the given name. Locks and keys with a common {tag} are on the same shard.
func (s *Session) Mutex(name string, opts ...LockOption) *Mutex {
	m := &Mutex{session: s, name: name, request: client.LockRequest{Owner: s.owner}}
	for _, opt := range opts {
		opt(&m.request)
	}
	return m
}

// Lock blocks until the lock is acquired. To release it, call Held.Unlock. Errors: ErrLockLost if the request was forcibly
// released, ErrSessionLost, ErrSessionClosed, ctx.Err(), and any error from client.AcquireLock.
func (m *Mutex) Lock(ctx context.Context) (*Held, error) { return m.acquire(ctx, m.request) }

// TryLock is like Lock, but fails with client.ErrLockHeld if the lock is held or has waiters.
func (m *Mutex) TryLock(ctx context.Context) (*Held, error) {
	req := m.request
	req.Try = true
	return m.acquire(ctx, req)
}

// Do runs fn while holding the lock. Every write with the context of fn is fenced by the lock, and that context is canceled
// if the lock is lost; see Held.Context. fn also receives the fencing token, for other systems. If Lock fails, Do returns its
// error. See Held.Do for other errors.
func (m *Mutex) Do(ctx context.Context, fn func(ctx context.Context, token uint64) error) error {
	h, err := m.Lock(ctx)
	if err != nil {
		return err
	}
	return h.Do(ctx, fn)
}

// RWMutex is a lock that can be held by one writer or by many readers. Requests are granted in FIFO order.
type RWMutex struct{ *Mutex }

// RWMutex returns the read-write lock with the given name.
func (s *Session) RWMutex(name string, opts ...LockOption) RWMutex {
	return RWMutex{s.Mutex(name, opts...)}
}

// RLock blocks until the lock is acquired in shared mode. It returns the same errors as Lock.
func (m RWMutex) RLock(ctx context.Context) (*Held, error) {
	req := m.request
	req.Shared = true
	return m.acquire(ctx, req)
}

// TryRLock is like RLock, but fails with client.ErrLockHeld if a writer holds the lock or is waiting for it.
func (m RWMutex) TryRLock(ctx context.Context) (*Held, error) {
	req := m.request
	req.Shared = true
	req.Try = true
	return m.acquire(ctx, req)
}

// Semaphore is a lock that a limited number of holders share.
type Semaphore struct{ mutex *Mutex }

// Semaphore returns the semaphore with the given name, which has at most n holders at a time. All sessions must use the
// same n: a request with another n waits until all holders have released the semaphore.
func (s *Session) Semaphore(name string, n int, opts ...LockOption) Semaphore {
	m := s.Mutex(name, opts...)
	m.request.Shared = true
	m.request.Limit = n
	return Semaphore{m}
}

// Acquire blocks until the caller is one of the n holders. Errors: client.ErrInvalid if n is below 1, and any error from
// Mutex.Lock.
func (s Semaphore) Acquire(ctx context.Context) (*Held, error) {
	if err := s.check(); err != nil {
		return nil, err
	}
	return s.mutex.Lock(ctx)
}

// TryAcquire is like Acquire, but fails with client.ErrLockHeld if the semaphore has n holders or any waiters.
func (s Semaphore) TryAcquire(ctx context.Context) (*Held, error) {
	if err := s.check(); err != nil {
		return nil, err
	}
	return s.mutex.TryLock(ctx)
}

func (s Semaphore) check() error {
	if s.mutex.request.Limit < 1 {
		return fmt.Errorf("semaphore %q: %w: %d holders, must be at least 1", s.mutex.name, client.ErrInvalid, s.mutex.request.Limit)
	}
	return nil
}

// acquire blocks until req is granted, and translates errors caused by a lost session or lock.
func (m *Mutex) acquire(ctx context.Context, req client.LockRequest) (*Held, error) {
	s := m.session
	if err := s.beginCall(); err != nil {
		return nil, fmt.Errorf("lock %q: %w", m.name, err)
	}
	defer s.calls.leave()
	ctx, stop := s.withSession(ctx)
	defer stop()

	h, err := m.requestAndWait(ctx, req)
	switch {
	case err == nil:
		return h, nil
	case s.Err() != nil:
		return nil, fmt.Errorf("lock %q: %w", m.name, s.Err())
	case errors.Is(err, client.ErrNotHeld), errors.Is(err, client.ErrLeaseNotFound):
		return nil, fmt.Errorf("lock %q: %w while waiting for it", m.name, ErrLockLost)
	default:
		return nil, err
	}
}

// requestAndWait requests the lock, and waits until it is granted. After an error, the request is removed in the
// background.
func (m *Mutex) requestAndWait(ctx context.Context, req client.LockRequest) (*Held, error) {
	s := m.session
	var shared *sharedLease
	if req.Reentrant { // all requests of the owner must have the same lease
		waitsForExclusive := !req.Shared && !req.Try
		if waitsForExclusive && s.holdsShared(m.name, req.Owner) {
			return nil, fmt.Errorf("lock %q: %w", m.name, ErrShared)
		}
		lease, err := s.useSharedLease(ctx, slot.Of([]byte(m.name)), []client.GrantOption{client.ForLock(m.name)})
		if err != nil {
			return nil, fmt.Errorf("lock %q: %w", m.name, err)
		}
		shared = lease
		req.Lease = lease.id
	} else {
		req.TTL = s.ttl
	}

	requestedAt := s.now()
	grant, err := s.client.AcquireLock(ctx, m.name, req)
	if errors.Is(err, client.ErrLeaseNotFound) {
		s.endAsLost(err)
	}
	var unknown *client.OutcomeUnknownError
	if errors.As(err, &unknown) {
		s.cleanUp(m.releaseUnknown(unknown, shared))
		return nil, err
	}
	if err != nil {
		s.dropSharedLease(shared)
		return nil, err
	}

	held := m.newHeld(grant.Token, grant.Lease, shared)
	err = s.keepRenewed(ctx, held.lease, requestedAt, held)
	if err == nil && !grant.Granted {
		err = s.client.AwaitLock(ctx, m.name, grant.Token)
	}
	if err != nil {
		s.cleanUp(held.release)
		return nil, err
	}

	if req.Reentrant {
		held.owner = req.Owner
		s.addAcquisition(held, req.Shared)
	}
	return held, nil
}

// releaseUnknown returns a function for Session.cleanUp that releases the lock if a request with an unknown outcome
// has acquired it. It takes over the request's use of shared, which may be nil.
func (m *Mutex) releaseUnknown(unknown *client.OutcomeUnknownError, shared *sharedLease) func(context.Context) error {
	var h *Held
	return func(ctx context.Context) error {
		if h == nil {
			settled, err := m.session.settleLock(ctx, unknown, m.request.Reentrant)
			if err != nil {
				return err
			}
			acquired := settled.Executed && settled.Err == nil
			if !acquired {
				m.session.dropSharedLease(shared)
				return nil
			}
			h = m.newHeld(settled.Token, 0 /* lease */, shared)
		}
		return h.release(ctx)
	}
}

// settleLock settles a request to acquire or release a lock. If the outcome is forgotten, a dedicated lease expires by itself.
// A reentrant lock's lease is still renewed, and another release could take the lock from an outer acquisition. So the session
// ends, which warns all holders before its leases expire.
func (s *Session) settleLock(ctx context.Context, unknown *client.OutcomeUnknownError, reentrant bool) (client.Settled, error) {
	settled, err := unknown.Settle(ctx)
	if reentrant && errors.Is(err, client.ErrRequestExpired) {
		s.endAsLost(err)
		return settled, client.ErrNotHeld
	}
	return settled, err
}

// forcedReleaseDelay is how long Held.Do waits before it starts to watch for a forced release, of which it would otherwise
// learn only from the next renewal. Most functions have returned by then, which saves a call.
const forcedReleaseDelay = 100 * time.Millisecond

// Held is a lock that was acquired. It is safe for concurrent use.
type Held struct {
	session *Session
	name    string
	token   uint64
	lease   uint64       // dedicated or shared; 0 if only Settle has revealed the grant
	shared  *sharedLease // the lease of a reentrant lock, or nil
	owner   string       // owner of a reentrant lock, or empty

	lossSignal *lossSignal
	isUnlocked atomic.Bool // Unlock was called

	releaseSemaphore chan struct{}               // cancelable mutex that guards the fields below; see endOnce
	released         bool                        // the lock is not held any more
	releaseErr       error                       // result of the release; ErrNotHeld if the lock was lost before
	retryOnce        sync.Once                   // starts the session's retries after a failed Unlock
	unknownRelease   *client.OutcomeUnknownError // the last attempt to release the lock, if its outcome is unknown
}

func (m *Mutex) newHeld(token, lease uint64, shared *sharedLease) *Held {
	s := m.session
	if shared != nil {
		lease = shared.id
	}
	return &Held{
		session:          s,
		name:             m.name,
		shared:           shared,
		token:            token,
		lease:            lease,
		lossSignal:       s.getLossSignal(),
		releaseSemaphore: make(chan struct{}, 1),
	}
}

// lossSignal reports the loss of a single lock or of the session. Callers may keep waiting on it after Unlock, until the
// session ends, so it cannot be discarded. The session reuses it for its next lock, to avoid accumulating one signal per
// lock ever held.
type lossSignal struct {
	ctx    context.Context //nolint:containedctx // done when the lock is lost
	cancel context.CancelCauseFunc
}

// getLossSignal returns a signal from the free list, or a new one.
func (s *Session) getLossSignal() *lossSignal {
	s.mu.Lock()
	defer s.mu.Unlock()
	if last := len(s.freeLossSignals) - 1; last >= 0 {
		l := s.freeLossSignals[last]
		s.freeLossSignals = s.freeLossSignals[:last]
		return l
	}

	ctx, cancel := context.WithCancelCause(s.ctx)
	return &lossSignal{ctx, cancel}
}

// freeLossSignal makes the signal of an unlocked lock available to other locks.
func (s *Session) freeLossSignal(l *lossSignal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.freeLossSignals = append(s.freeLossSignals, l)
}

// Name returns the lock's name.
func (h *Held) Name() string { return h.name }

// Token returns the fencing token, which increases with each holder.
func (h *Held) Token() uint64 { return h.token }

// Fence returns the condition that the lock is still held, for Txn.Fences and Client.IncrementFenced of package client.
// client.WithFence and Tx.Fence take h.Name() and h.Token().
func (h *Held) Fence() client.Fence { return client.Fence{Lock: h.name, Token: h.token} }

// Context returns a context in the lock's scope. Every write of keys or jobs with it is fenced by the lock, through any client of the
// same cluster, and in addition to the locks of enclosing scopes. client.Unfenced opts out. The context is canceled along with Lost.
//
// The scope ends with Unlock or cancel, after which those writes fail with client.ErrFenced. Call cancel in any case.
func (h *Held) Context(ctx context.Context) (_ context.Context, cancel context.CancelFunc) {
	var isCanceled atomic.Bool
	ctx, stop := endingWith(ctx, h.lossSignal.ctx)
	ctx = h.session.client.Internal().Fenced(ctx, h.Fence(), func() bool { return isCanceled.Load() || h.isUnlocked.Load() })
	return ctx, func() {
		isCanceled.Store(true)
		stop()
	}
}

// Lost returns a channel that is closed when the session, and therefore the lock, is lost or closed. If another client
// releases the lock, by force or with its token, the channel is closed by the next renewal, within a third of the TTL.
func (h *Held) Lost() <-chan struct{} { return h.lossSignal.ctx.Done() }

// reportLoss closes Lost, and cancels the context of Do.
func (h *Held) reportLoss() { h.lossSignal.cancel(fmt.Errorf("lock %q: %w", h.name, ErrLockLost)) }

// Unlock releases the lock. Errors: ErrLockLost if it was already lost, and any error from client.ReleaseLock. If it
// fails, the session continues to retry in the background, and Unlock may be called again. After a successful Unlock,
// further calls do nothing.
func (h *Held) Unlock(ctx context.Context) error {
	h.isUnlocked.Store(true)
	s := h.session
	release := h.release
	if s.releases.enter() {
		defer s.releases.leave()
	} else {
		release = h.markLost // the lock was lost with the session, if not before
	}

	err := release(ctx)
	if errors.Is(err, client.ErrNotHeld) {
		return fmt.Errorf("unlock %q: %w", h.name, ErrLockLost)
	}
	if err != nil {
		h.retryOnce.Do(func() { s.cleanUp(h.release) })
	}
	return err
}

// release releases the lock and its own lease. After an error it may be called again. It releases the lock only once,
// because the owner may have acquired it several times.
func (h *Held) release(ctx context.Context) error { return h.endOnce(ctx, h.tryRelease) }

// markLost records that the lock is not held any more.
func (h *Held) markLost(ctx context.Context) error {
	return h.endOnce(ctx, func(context.Context) error { return client.ErrNotHeld })
}

// endOnce calls end, unless the lock is already released or lost.
func (h *Held) endOnce(ctx context.Context, end func(context.Context) error) error {
	select {
	case h.releaseSemaphore <- struct{}{}:
		defer func() { <-h.releaseSemaphore }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if h.released {
		return h.releaseErr
	}

	err := end(ctx)
	if err == nil || errors.Is(err, client.ErrNotHeld) {
		h.recordEnd(err)
	}
	return err
}

// recordEnd records that the lock was released (err is nil) or lost. The caller must hold releaseSemaphore.
func (h *Held) recordEnd(err error) {
	h.released = true
	h.releaseErr = err
	h.session.dropAcquisition(h)
	h.session.dropSharedLease(h.shared)

	if err == nil {
		h.session.freeLossSignal(h.lossSignal)
	} else {
		h.reportLoss()
	}
}

// tryRelease makes one attempt to release the lock.
func (h *Held) tryRelease(ctx context.Context) error {
	s := h.session
	s.stopRenewing(h.lease, h)
	if h.unknownRelease != nil {
		settled, err := s.settleLock(ctx, h.unknownRelease, h.shared != nil)
		if err != nil || settled.Executed {
			return errors.Join(err, settled.Err)
		}
		h.unknownRelease = nil
	}

	err := s.client.ReleaseLock(ctx, h.name, h.token)
	errors.As(err, &h.unknownRelease) // the next attempt settles an unknown outcome
	return err
}

// Do runs fn in the lock's scope, and then releases the lock; see Context. Session.Close waits for fn before it releases
// any lock. If the session has already ended, fn does not run.
//
// Do joins the errors of fn and Unlock. They include ErrLockLost if the lock was lost or the session has ended.
func (h *Held) Do(ctx context.Context, fn func(ctx context.Context, token uint64) error) (err error) {
	s := h.session
	fnCtx, end, err := s.beginFunction(ctx)
	if err != nil {
		return h.lostWithSession(err)
	}
	defer end()
	fnCtx, cancel := context.WithCancelCause(fnCtx)
	defer cancel(nil)
	fnCtx, endScope := h.Context(fnCtx)
	defer endScope()

	// Cancel fn as soon as the lock is forcibly released.
	var watching sync.WaitGroup
	watchCtx, unwatch := context.WithCancel(fnCtx)
	watching.Go(func() {
		if notify.Pause(watchCtx, forcedReleaseDelay) != nil {
			return
		}
		if err := s.client.AwaitLockEnd(watchCtx, h.name, h.token); err == nil {
			s.reportEviction(h)
			cancel(fmt.Errorf("lock %q: %w", h.name, ErrLockLost))
		}
	})

	defer func() { // also when fn panics
		lostErr := context.Cause(fnCtx)
		unwatch()
		watching.Wait()
		if ctx.Err() != nil {
			lostErr = nil // fn has ended because of ctx
		}

		mayUnlock := !s.isLost() // the leases of a lost session expire instead
		if cause := s.Err(); cause != nil {
			lostErr = h.lostWithSession(cause)
		}
		if mayUnlock {
			unlockCtx, done := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
			defer done()
			lostErr = cmp.Or(lostErr, h.Unlock(unlockCtx))
		}
		err = errors.Join(err, lostErr)
	}()

	return fn(fnCtx, h.token)
}

// lostWithSession returns the error of Do after the session has ended with cause.
func (h *Held) lostWithSession(cause error) error {
	return fmt.Errorf("lock %q: %w: %w", h.name, ErrLockLost, cause)
}
