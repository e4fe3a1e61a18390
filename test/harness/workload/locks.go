package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Locks has clients acquire locks, some of them by an election. The holder of a lock increments two counters: it reads
// a counter, and writes the next number with the lock as a fence. One counter is on the lock's shard, and the other on
// any shard. Only the lock prevents two clients from writing the same number. If a number is written twice, two clients
// held the lock at the same time, or a write was executed after its lock was lost.
//
// Some clients do not release the lock, as if they had died, and write again later. Others acquire a reentrant lock
// twice, and release it once in between.
type Locks struct {
	Recorder *history.Recorder
	Locks    int
	Pause    time.Duration // maximum pause between two locks of a client
	TTL      time.Duration // lease TTL
	Patience time.Duration // how long a client waits for a lock
	// ExclusiveAfterLoss is how long no other client may acquire a lock after its holder's session has reported the loss. 0
	// disables the check, for runs in which clients may be paused.
	ExclusiveAfterLoss time.Duration

	firstErr firstError

	mu          sync.Mutex // guards the fields below
	exclusive   map[string]exclusiveHold
	tokens      map[string]uint64 // the highest token of each lock
	increments  incrementsByKey
	grantCount  int
	fencedCount int // writes that were rejected because their lock was lost
}

const locksWorkName = "locks"

// heldLock is a lock that was granted.
type heldLock struct {
	name  string
	token uint64
}

// exclusiveHold is the last grant of a lock, and the time until which no other client may get it. The zero time means:
// until the client releases it.
type exclusiveHold struct {
	token          uint64
	exclusiveUntil time.Time
}

func lockName(i int) string { return fmt.Sprintf("lock/{%d}", i) }

// counters returns the keys of the lock's two counters.
func (h heldLock) counters() []string {
	return []string{h.name + "/counter", strings.NewReplacer("{", "", "}", "").Replace(h.name) + "/counter"}
}

// Run is the work of one client until ctx ends.
func (w *Locks) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var abandoned heldLock // the lock that the client did not release
	var resumeAt time.Time // when it writes again with that lock
	for pauseRandomly(ctx, rng, w.Pause) {
		waiting, cancel := context.WithTimeout(ctx, w.Patience)
		if abandoned.token != 0 && time.Now().After(resumeAt) {
			_ = w.incrementCounters(waiting, cl, rng, abandoned)
			abandoned = heldLock{}
		}
		var err error
		if name := lockName(rng.IntN(w.Locks)); rng.IntN(4) == 0 {
			abandoned, err = w.abandon(waiting, cl, rng, name)
			resumeAt = time.Now().Add(time.Duration(rng.Int64N(int64(2 * w.TTL))))
		} else {
			err = w.lockAndWork(waiting, cl, rng, name)
		}
		w.Recorder.RecordCall(locksWorkName, number, history.CallLock, err)
		cancel()
	}
}

// lockAndWork acquires a lock in a new session, increments its counters and releases it.
func (w *Locks) lockAndWork(ctx context.Context, cl *client.Client, rng *rand.Rand, name string) error {
	s, err := concurrency.NewSession(cl, concurrency.TTL(w.TTL))
	if err != nil {
		return err
	}
	defer func() {
		closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), w.TTL)
		defer cancel()
		_ = s.Close(closing) // if this fails, the lease expires
	}()

	before := w.recordToken(name, 0)
	var (
		held      *concurrency.Held
		reentrant *concurrency.Mutex
		delay     time.Duration
	)
	switch rng.IntN(4) {
	case 0:
		held, err = s.Mutex(name).Lock(ctx)
	case 1:
		delay = w.TTL / 4
		held, err = s.Mutex(name, concurrency.Delay(delay)).Lock(ctx)
	case 2:
		reentrant = s.Mutex(name, concurrency.Reentrant("me"))
		held, err = reentrant.Lock(ctx)
	default:
		var leadership concurrency.Leadership
		leadership, err = s.Election(name).Campaign(ctx, []byte("leader"))
		held = leadership.Held
	}
	if err != nil {
		return err
	}

	w.checkGrant(name, held.Token(), before)
	err = held.Do(ctx, func(ctx context.Context, token uint64) error {
		defer w.holdExclusively(ctx, name, token, delay)()
		if reentrant != nil {
			if inner, err := reentrant.Lock(ctx); err != nil {
				return err
			} else if err := inner.Unlock(ctx); err != nil {
				return err
			}
		}
		return w.incrementCounters(ctx, cl, rng, heldLock{name, token})
	})
	if err != nil {
		return err
	}
	return w.checkHolders(ctx, cl, name)
}

// holdExclusively records that a client holds a lock until it calls release. If the lock is lost earlier, no other client
// may acquire it until the grace period and the requested delay have passed.
func (w *Locks) holdExclusively(ctx context.Context, name string, token uint64, delay time.Duration) (release func()) {
	setUntil := func(until time.Time) {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.exclusive == nil {
			w.exclusive = make(map[string]exclusiveHold)
		}
		w.exclusive[name] = exclusiveHold{token, until}
	}
	if w.ExclusiveAfterLoss == 0 {
		return func() {}
	}

	setUntil(time.Time{})
	stop := context.AfterFunc(ctx, func() {
		if errors.Is(context.Cause(ctx), concurrency.ErrSessionLost) {
			setUntil(time.Now().Add(w.ExclusiveAfterLoss + delay))
		} else {
			setUntil(time.Now())
		}
	})
	return func() {
		if stop() {
			setUntil(time.Now())
		}
	}
}

// abandon acquires a lock and does not release it, so that its lease has to expire.
func (w *Locks) abandon(ctx context.Context, cl *client.Client, rng *rand.Rand, name string) (heldLock, error) {
	before := w.recordToken(name, 0)
	until := time.Now().Add(w.TTL) // the lease must exist until then
	lease, err := cl.Grant(ctx, w.TTL, client.ForLock(name))
	if err != nil {
		return heldLock{}, err
	}

	g, err := cl.AcquireLock(ctx, name, client.LockRequest{Lease: lease})
	for err == nil && !g.Granted { // renew the lease while waiting
		waiting, cancel := context.WithTimeout(ctx, w.TTL/3)
		err = cl.AwaitLock(waiting, name, g.Token)
		if err == nil {
			g.Granted = true
		} else if waiting.Err() != nil && ctx.Err() == nil {
			sent := time.Now()
			_, err = cl.KeepAlive(ctx, lease)
			if err == nil {
				until = sent.Add(w.TTL)
			}
		}
		cancel()
	}

	if errors.Is(err, client.ErrNotHeld) { // only the end of the lease removes the ticket
		if early := time.Until(until); early > 0 {
			w.firstErr.set(fmt.Errorf("%s: the ticket with token %d is gone %v before its lease can expire", name, g.Token, early))
		}
		err = client.ErrLeaseNotFound
	}
	if err != nil {
		return heldLock{}, err
	}

	w.checkGrant(name, g.Token, before)
	h := heldLock{name, g.Token}
	return h, w.incrementCounters(ctx, cl, rng, h)
}

// incrementCounters increments the counters of a lock that the client holds or has held.
func (w *Locks) incrementCounters(ctx context.Context, cl *client.Client, rng *rand.Rand, h heldLock) error {
	for _, key := range h.counters() {
		kv, err := cl.Get(ctx, key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		n, lastToken, err := w.parseCounter(key, kv)
		if err != nil {
			w.firstErr.set(err)
			return nil
		}

		pauseRandomly(ctx, rng, w.Pause/8) // gives other clients time to write in between
		_, err = cl.Put(ctx, key, fmt.Appendf(nil, "%d %d", n+1, h.token), client.WithFence(h.name, h.token))
		w.countIncrement(key, err)
		if err != nil { // even with an unknown outcome, the fence ensures that the write is not executed after the lock is lost
			return err
		}
		if lastToken > h.token {
			w.firstErr.set(fmt.Errorf("%s was written with token %d after token %d", key, h.token, lastToken))
		}
	}
	return nil
}

// parseCounter returns the number in a counter, and the token with which it was written.
func (w *Locks) parseCounter(key string, kv client.KeyValue) (n int, token uint64, err error) {
	if kv.Version == 0 {
		return 0, 0, nil
	}
	if _, err := fmt.Sscan(string(kv.Value), &n, &token); err != nil || uint64(n) != kv.Version {
		return 0, 0, fmt.Errorf("%s has been written %d times, but is %q: two clients held the lock at the same time", key, kv.Version, kv.Value)
	}
	return n, token, nil
}

// checkHolders checks that a lock has at most one holder, and that its token is not lower than those that were known
// before.
func (w *Locks) checkHolders(ctx context.Context, cl *client.Client, name string) error {
	before := w.recordToken(name, 0)
	state, err := cl.LockState(ctx, name)
	if err != nil {
		return err
	}
	holders := state.Holders()
	if len(holders) > 1 {
		w.firstErr.set(fmt.Errorf("%s has several holders: %+v", name, holders))
	}
	for _, h := range holders {
		if h.Token < before {
			w.firstErr.set(fmt.Errorf("%s is held with token %d after token %d", name, h.Token, before))
		}
		w.recordToken(name, h.Token)
	}
	return nil
}

// checkGrant checks that a lock was granted with a higher token than any that was known before the request, and while
// no other client held it.
func (w *Locks) checkGrant(name string, token, before uint64) {
	if token <= before {
		w.firstErr.set(fmt.Errorf("%s was granted with token %d after token %d", name, token, before))
	}
	w.recordToken(name, token)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.grantCount++
	if hold, ok := w.exclusive[name]; ok && (hold.exclusiveUntil.IsZero() || time.Now().Before(hold.exclusiveUntil)) {
		w.firstErr.set(fmt.Errorf("%s was granted with token %d while it was held with token %d, or too soon after its loss", name, token, hold.token))
	}
}

// recordToken records the token of a holder, and returns the highest one so far. With token 0, it only returns the
// highest one.
func (w *Locks) recordToken(name string, token uint64) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.tokens == nil {
		w.tokens = make(map[string]uint64)
	}
	w.tokens[name] = max(w.tokens[name], token)
	return w.tokens[name]
}

func (w *Locks) countIncrement(key string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.increments.add(key, err)
	if errors.Is(err, client.ErrFenced) {
		w.fencedCount++
	}
}

// Check returns the first error of the whole run. It compares each counter with its executed increments, and checks
// that no lock is held, because all leases have expired.
func (w *Locks) Check(ctx context.Context, cl *client.Client) error {
	w.mu.Lock()
	defer w.mu.Unlock()

	violations := w.firstErr.get()
	for key, n := range w.increments {
		kv, err := cl.Get(ctx, key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		value, _, err := w.parseCounter(key, kv)
		if err == nil {
			err = n.check(key, value)
		}
		violations = errors.Join(violations, err)
	}

	if err := waitForNoLeases(ctx, cl, w.TTL); err != nil {
		return errors.Join(violations, err)
	}
	held, err := cl.Locks(ctx)
	// Ignore the locks of other workloads.
	held = slices.DeleteFunc(held, func(l client.LockState) bool { return !strings.HasPrefix(l.Name, "lock/") })
	if err == nil && len(held) > 0 {
		err = fmt.Errorf("locks are held without leases: %+v", held)
	}
	return errors.Join(violations, err)
}

func (w *Locks) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("locks were granted %d times, and %d writes refused after their lock was lost", w.grantCount, w.fencedCount)
}
