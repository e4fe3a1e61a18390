package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Leases attaches keys in all slots to leases, renews the leases for a while, and then revokes them or lets them
// expire. Meanwhile it keeps attaching keys.
//
// By the test's clock, a lease and its keys must exist for a full TTL after its last successful renewal was sent. After
// a client has seen that the lease is gone, none of its keys may exist or appear.
type Leases struct {
	Recorder    *history.Recorder
	TTL         time.Duration
	Pause       time.Duration // maximum pause between two leases of a client
	CallTimeout time.Duration

	firstErr firstError

	mu         sync.Mutex // guards the fields below
	leaseCount int
	keyCount   int // attached keys
}

const leasesWorkName = "leases"

// leasedPrefix is the prefix of all attached keys. The ID of the lease follows.
const leasedPrefix = "leased/"

// expiryTolerance is how much longer than its TTL a lease may exist once there are no faults.
const expiryTolerance = 3 * time.Second

// Run is the work of one client until ctx ends.
func (w *Leases) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var last *clientLease
	for pauseRandomly(ctx, rng, w.Pause) {
		var id uint64
		sent := time.Now()
		err := w.call(ctx, func(ctx context.Context) (err error) {
			id, err = cl.Grant(ctx, w.TTL)
			return err
		})
		w.Recorder.RecordCall(leasesWorkName, number, history.CallGrant, err)
		if err != nil {
			continue
		}

		l := &clientLease{work: w, cl: cl, number: number, id: id, existsUntil: sent.Add(w.TTL)}
		for range 1 + rng.IntN(4) {
			l.attach(ctx)
			l.keepAlive(ctx)
			l.checkKeys(ctx)
			pauseRandomly(ctx, rng, w.TTL/2)
		}

		l.endLease(ctx, rng)
		if last != nil {
			last.checkKeys(ctx)
		}
		last = l
	}
}

func (w *Leases) call(ctx context.Context, do func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	return do(ctx)
}

// clientLease is a lease and what its client knows about it.
type clientLease struct {
	work           *Leases
	cl             *client.Client
	number         int // number of the client
	id             uint64
	existsUntil    time.Time // the lease must exist until then
	attachAttempts int       // attempts to attach a key
	attachedCount  int       // keys that are certainly attached
	sawEnd         bool      // the client has seen that the lease has ended
}

func (l *clientLease) prefix() string { return fmt.Sprintf("%s%d/", leasedPrefix, l.id) }

// attach attaches another key. It returns false if the lease has ended.
func (l *clientLease) attach(ctx context.Context) bool {
	l.attachAttempts++
	err := l.work.call(ctx, func(ctx context.Context) error {
		_, err := l.cl.Put(ctx, fmt.Sprint(l.prefix(), l.attachAttempts), nil, client.WithLease(l.id))
		return err
	})
	l.work.Recorder.RecordCall(leasesWorkName, l.number, history.CallPut, err)
	if err == nil {
		l.attachedCount++
	}
	return l.checkEnd(err)
}

// checkEnd checks the result of a call that needs the lease. It returns false if the lease has ended, which is an error
// if it is too early.
func (l *clientLease) checkEnd(err error) bool {
	if !errors.Is(err, client.ErrLeaseNotFound) {
		return true
	}
	if early := time.Until(l.existsUntil); early > 0 {
		l.work.firstErr.set(fmt.Errorf("lease %d has ended %v too early", l.id, early))
	}
	return false
}

func (l *clientLease) keepAlive(ctx context.Context) {
	sent := time.Now()
	err := l.work.call(ctx, func(ctx context.Context) error {
		_, err := l.cl.KeepAlive(ctx, l.id)
		return err
	})
	l.work.Recorder.RecordCall(leasesWorkName, l.number, history.CallKeepAlive, err)
	if err == nil {
		l.existsUntil = sent.Add(l.work.TTL)
	}
	l.checkEnd(err)
}

// checkKeys checks that all attached keys exist while the lease must exist, and none after it has ended.
func (l *clientLease) checkKeys(ctx context.Context) {
	var found client.CountResult
	err := l.work.call(ctx, func(ctx context.Context) (err error) {
		found, err = l.cl.Count(ctx, client.Prefix(l.prefix()))
		return err
	})
	switch n := int(found.Count); {
	case err != nil:
	case l.sawEnd && n > 0:
		l.work.firstErr.set(fmt.Errorf("lease %d has ended, but has %d keys", l.id, n))
	case time.Now().Before(l.existsUntil) && n < l.attachedCount:
		l.work.firstErr.set(fmt.Errorf("lease %d exists, but of its %d keys only %d", l.id, l.attachedCount, n))
	}
}

// endLease revokes the lease or waits until it has expired, and keeps attaching keys meanwhile.
func (l *clientLease) endLease(ctx context.Context, rng *rand.Rand) {
	revoke := rng.IntN(2) == 0
	var ending sync.WaitGroup
	defer func() {
		ending.Wait()
		l.checkKeys(ctx)
		l.work.mu.Lock()
		defer l.work.mu.Unlock()
		l.work.leaseCount++
		l.work.keyCount += l.attachedCount
	}()

	gone := make(chan struct{})
	ending.Go(func() {
		defer close(gone)
		for ctx.Err() == nil {
			err := l.work.call(ctx, func(ctx context.Context) error {
				if revoke {
					return l.cl.Revoke(ctx, l.id)
				}
				_, err := l.cl.LeaseState(ctx, l.id)
				return err
			})
			if (revoke && err == nil) || errors.Is(err, client.ErrLeaseNotFound) {
				return
			}
			pauseRandomly(ctx, rng, l.work.TTL/2)
		}
	})

	if revoke {
		l.existsUntil = time.Now() // it may end at any time now
	}
	for l.attach(ctx) {
		select {
		case <-time.After(l.work.TTL / 8):
		case <-ctx.Done():
			return
		}
	}
	<-gone
	l.sawEnd = ctx.Err() == nil
}

// Check waits until all leases and their keys are gone, because no client renews them anymore. It also returns the first
// error of the whole run.
func (w *Leases) Check(ctx context.Context, cl *client.Client) error {
	leasesErr := waitForNoLeases(ctx, cl, w.TTL)
	found, err := cl.Count(ctx, client.Prefix(leasedPrefix))
	if err == nil && found.Count > 0 {
		err = fmt.Errorf("%d keys have outlived their leases", found.Count)
	}
	return errors.Join(w.firstErr.get(), leasesErr, err)
}

// waitForNoLeases waits until there are no leases. It returns an error if one exists for longer than its TTL and
// expiryTolerance. Only the pauses count, because leases do not expire while the whole machine is paused.
func waitForNoLeases(ctx context.Context, cl *client.Client, ttl time.Duration) error {
	pause := ttl / 10
	for paused := time.Duration(0); ; paused += pause {
		leases, err := cl.Leases(ctx)
		// Ignore the leases of other workloads.
		leases = slices.DeleteFunc(leases, func(l client.LeaseInfo) bool { return l.TTL > ttl })
		if err == nil && len(leases) == 0 {
			return nil
		}
		if err == nil {
			err = fmt.Errorf("%v after the last renewal, there are still leases: %+v", paused, leases)
		}
		if paused > ttl+expiryTolerance || ctx.Err() != nil {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

func (w *Leases) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("%d leases with %d keys", w.leaseCount, w.keyCount)
}
