package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	leaseLimits    = "lease-limits"
	pathLeaseLimit = "lease limit reached"

	// With leaseLimitMemory, about 70 locks with the largest value fill the memory for leases. maxFillingLocks never fit.
	leaseLimitMemory = 64 << 20
	maxFillingLocks  = 100
	// fillingTTL is short, because a release that fails leaves the lock to expire.
	fillingTTL = 15 * time.Second
)

var _ = registerFeatures(feature{
	name:      leaseLimits,
	percent:   5,
	uses:      memoryBudget,
	disturbs:  history.LeaseMemory,
	paths:     []string{pathLeaseLimit},
	configure: func(s *swarm) { s.config.MaxMemory = leaseLimitMemory },
	start:     startLeaseLimits,
})

func fillingLock(i int) string { return fmt.Sprint("{lease-limits}", i) }

// startLeaseLimits repeatedly fills the memory for leases with the locks of one shard, and releases them.
func startLeaseLimits(s *swarm) {
	s.runClients(leaseLimits, 1, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		for ctx.Err() == nil {
			tried := fillLeaseMemory(ctx, s, cl, number, fmt.Sprint(rng.Uint64()))
			sleepFor(ctx, durationBelow(rng, 2*time.Second))
			if err := releaseFillingLocks(s.deadline(recoverTimeout), s, cl, number, tried); errors.Is(err, client.ErrLeaseLimit) {
				s.report(fmt.Errorf("a release was rejected: %w", err))
			}

			// Filling takes much CPU time, so plain puts fill the time until the next round.
			for puts := 1 + rng.IntN(20); puts > 0 && sleepFor(ctx, time.Second); puts-- {
				_, err := cl.Put(s.deadline(3*time.Second), leaseLimits, nil)
				s.recorder.RecordCall(leaseLimits, number, history.CallPut, err)
			}
		}
	})
}

// fillLeaseMemory acquires locks until one is rejected, which must then not be held. It returns how many it has tried.
func fillLeaseMemory(ctx context.Context, s *swarm, cl *client.Client, number int, owner string) (tried int) {
	req := client.LockRequest{TTL: fillingTTL, Try: true, Owner: owner, Value: make([]byte, 64<<10)}
	began := time.Now()
	held := 0
	for tried < maxFillingLocks && ctx.Err() == nil {
		name := fillingLock(tried)
		tried++
		_, err := cl.AcquireLock(s.deadline(3*time.Second), name, req)
		switch {
		case err == nil:
			held++
		case errors.Is(err, client.ErrLockHeld): // an earlier release has failed
			continue
		case errors.Is(err, client.ErrLeaseLimit) && !errors.Is(err, client.ErrOutcomeUnknown):
			s.reached(pathLeaseLimit)
			state, _ := cl.LockState(s.deadline(3*time.Second), name) // without a response, there is nothing to check
			if len(state.Queue) > 0 && state.Queue[0].Owner == owner {
				s.report(fmt.Errorf("lock %s is held although it was rejected: %w", name, err))
			}
			return tried
		}
		s.recorder.RecordCall(leaseLimits, number, history.CallPut, err)
	}

	if held == maxFillingLocks && time.Since(began) < fillingTTL {
		s.report(fmt.Errorf("%d locks exceed the memory for leases", held))
	}
	return tried
}

// releaseFillingLocks records each release, because on a slow network all of them together outlast quietTime.
func releaseFillingLocks(ctx context.Context, s *swarm, cl *client.Client, number, count int) error {
	for i := range count {
		_, err := cl.ForceReleaseLock(ctx, fillingLock(i), 0 /* token */)
		if errors.Is(err, client.ErrNotHeld) {
			err = nil
		}
		s.recorder.RecordCall(leaseLimits, number, history.CallPut, err)
		if err != nil {
			return err
		}
	}
	return nil
}
