package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// In this workload, functions under a lock read counters and write the next number, without any token or condition. Only the
// lock's scope keeps a former holder from writing a number again.

const (
	lockScopes = "lock-scopes"

	pathStalledHolder = "write of a stalled holder was fenced"
	pathDelayedWrite  = "holder lost its lock while its write was delayed"

	scopedLock = lockScopes + "/{scope}/lock"
)

var _ = registerFeatures(
	feature{name: lockScopes, percent: 40, uses: history.LeaseMemory, paths: []string{pathStalledHolder, pathDelayedWrite}, start: startLockScopes},
)

// scopedCounters are on the lock's shard, and on any.
var scopedCounters = []string{lockScopes + "/{scope}/n", lockScopes + "/a", lockScopes + "/b", lockScopes + "/c", lockScopes + "/d"}

func startLockScopes(s *swarm) {
	s.slowWork = append(s.slowWork, lockScopes)
	s.runClients(lockScopes, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		for sleepFor(ctx, durationBelow(rng, s.paced(2*time.Second))) {
			err := s.underScopedLock(ctx, cl, 5*s.shortTTL(), func(ctx context.Context) error {
				return s.addOneInScope(ctx, cl, rng, func() {})
			})
			s.recorder.RecordCall(lockScopes, number, history.CallLock, err)
		}
	})

	const host = "stalling"
	cl, rng := s.cluster.Connect(host, client.Config{}), s.random(host)
	s.clients.run(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, 2*s.shortTTL())) {
			// The errors of this client are provoked.
			_ = s.underScopedLock(ctx, cl, s.shortTTL(), func(ctx context.Context) error { return s.stallInScope(ctx, cl, host, rng) })
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		for _, key := range scopedCounters {
			_, readErr := s.readScopedCounter(ctx, cl, key)
			if err := errors.Join(readErr, errorOf(cl.Delete(ctx, key))); err != nil {
				return err
			}
		}
		return nil
	})
}

// underScopedLock runs fn under the workload's lock, in a new session.
func (s *swarm) underScopedLock(ctx context.Context, cl *client.Client, ttl time.Duration, fn func(context.Context) error) error {
	session, err := concurrency.NewSession(cl, concurrency.TTL(ttl))
	if err != nil {
		return err
	}
	defer func() { _ = session.Close(s.deadline(3 * time.Second)) }() // if this fails, the lease expires

	ctx, cancel := context.WithTimeout(ctx, s.scaled(time.Minute))
	defer cancel()
	return session.Mutex(scopedLock).Do(ctx, func(ctx context.Context, _ uint64) error { return fn(ctx) })
}

// stallInScope is addOneInScope for a host that is cut off for longer than its TTL, right after its reads. Its writes are either
// delayed in the network, or sent only afterward, by a process that has not noticed the loss.
func (s *swarm) stallInScope(ctx context.Context, cl *client.Client, host string, rng *rand.Rand) error {
	var stall sync.WaitGroup
	defer stall.Wait()
	length := s.shortTTL() + durationBelow(rng, 2*s.shortTTL())
	isProcessStalled := rng.IntN(2) == 0
	lockCtx := ctx
	if isProcessStalled {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), length+s.longCallTimeout())
		defer cancel()
	}

	err := s.addOneInScope(ctx, cl, rng, func() {
		s.cluster.Net.SetPaused(host, true)
		stall.Go(func() {
			time.Sleep(length)
			s.cluster.Net.SetPaused(host, false)
		})
		if isProcessStalled {
			stall.Wait()
		}
	})
	switch {
	case isProcessStalled && errors.Is(err, client.ErrFenced):
		s.reached(pathStalledHolder)
	case errors.Is(err, client.ErrOutcomeUnknown) && errors.Is(context.Cause(lockCtx), concurrency.ErrSessionLost):
		s.reached(pathDelayedWrite)
	}
	return err
}

// addOneInScope reads all counters, calls between, and writes their next numbers concurrently.
func (s *swarm) addOneInScope(ctx context.Context, cl *client.Client, rng *rand.Rand, between func()) error {
	next := make([][]byte, len(scopedCounters))
	for i, key := range scopedCounters {
		n, err := s.readScopedCounter(ctx, cl, key)
		if err != nil {
			return err
		}
		next[i] = strconv.AppendUint(nil, n+1, 10)
	}
	between()

	errs := make([]error, len(scopedCounters))
	var writes sync.WaitGroup
	for i, key := range scopedCounters {
		write := oneOf(rng,
			func() error { return errorOf(cl.Put(ctx, key, next[i])) },
			func() error { return errorOf(cl.Put(ctx, key, next[i], client.WithPrev())) },
			func() error { return errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(key, next[i])}})) },
			func() error {
				return errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put(key, next[i]) }))
			},
		)
		writes.Go(func() { errs[i] = write() })
	}
	writes.Wait()
	return errors.Join(errs...)
}

// readScopedCounter returns the number in a counter, which has to be the number of its writes.
func (s *swarm) readScopedCounter(ctx context.Context, cl *client.Client, key string) (uint64, error) {
	kv, err := cl.Get(ctx, key)
	switch {
	case errors.Is(err, client.ErrNotFound):
		return 0, nil
	case err == nil && string(kv.Value) != fmt.Sprint(kv.Version):
		s.report(fmt.Errorf("%s is %s after %d writes: a former holder has written", key, kv.Value, kv.Version))
	}
	return kv.Version, err
}
