package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	pathSettledIncrement = "settled increment"
	pathCounterExpired   = "counter expired"

	// outlastingTTL is longer than any run, so that a leaked lease is still there at the end.
	outlastingTTL = 1000 * time.Hour
)

var _ = registerFeatures(
	feature{name: "increments", percent: 30, uses: history.LeaseMemory, paths: []string{pathSettledIncrement}, start: startIncrements},
	feature{name: "key-ttls", percent: 25, uses: history.LeaseMemory, paths: []string{pathCounterExpired}, start: startKeyTTLs},
)

// sharedCounter checks that each increment of a key is executed once, and returns its own sum.
type sharedCounter struct {
	key string

	mu      sync.Mutex // guards the fields below
	sums    map[int64]bool
	highest int64
	unknown int64
}

func startIncrements(s *swarm) {
	var counters []*sharedCounter
	for i := range 4 {
		counter := &sharedCounter{key: fmt.Sprint("increments/", i), sums: make(map[int64]bool)}
		counters = append(counters, counter)
		s.atEnd(cleanupPhase, counter.check)
	}

	const lock = "increments/lock"
	grant, err := s.admin.AcquireLock(s.deadline(recoverTimeout), lock, client.LockRequest{TTL: outlastingTTL})
	noError(s.t, err)
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error { return cl.ReleaseLock(ctx, lock, grant.Token) })

	s.runClients("increments", 3, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		for notify.Pause(ctx, time.Duration(rng.Int64N(int64(time.Second)))) == nil {
			fences := oneOf(rng, nil, nil, []client.Fence{{Lock: lock, Token: grant.Token}})
			s.recorder.RecordCall("increments", number, history.CallIncrement, oneOf(rng, counters...).increment(s, cl, fences))
		}
	})
}

func (c *sharedCounter) increment(s *swarm, cl *client.Client, fences []client.Fence) error {
	c.mu.Lock()
	acknowledged := c.highest
	c.mu.Unlock()

	sum, err := cl.IncrementFenced(s.deadline(3*time.Second), c.key, 1, fences...)
	if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
		switch settled, settleErr := unknown.Settle(s.deadline(5 * time.Second)); {
		case settleErr != nil:
		case settled.Executed:
			sum, err = settled.Sum, settled.Err
			s.reached(pathSettledIncrement)
		default:
			err = client.ErrVoid
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case history.IsUncertain(err):
		c.unknown++
	case errors.Is(err, client.ErrFenced):
		s.report(fmt.Errorf("%s: the lock is still held: %w", c.key, err))
	case err != nil:
	case c.sums[sum] || sum <= acknowledged:
		s.report(fmt.Errorf("%s: got the sum %d, want a new one above %d", c.key, sum, acknowledged))
	default:
		c.sums[sum] = true
		c.highest = max(c.highest, sum)
	}
	return err
}

func (c *sharedCounter) check(ctx context.Context, cl *client.Client) error {
	sum, err := cl.Increment(ctx, c.key, 0)
	if limit := int64(len(c.sums)) + c.unknown; err == nil && (sum < c.highest || sum > limit) {
		return fmt.Errorf("%s is %d, want %d to %d", c.key, sum, c.highest, limit)
	}
	return err
}

// startKeyTTLs rewrites keys with a long TTL, whose leases must go with them, and runs rate limiters, whose counters must
// expire, but not early.
func startKeyTTLs(s *swarm) {
	const prefix, rewritten = "key-ttls/", "key-ttls/rewritten/"
	long := client.WithTTL(outlastingTTL)

	s.runClients("key-ttls", clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		var earliestExpiry time.Time
		for notify.Pause(ctx, time.Duration(rng.Int64N(int64(time.Second)))) == nil {
			order := rng.Perm(6)
			first, second := fmt.Sprint(rewritten, order[0]), fmt.Sprint(rewritten, order[1])
			callCtx, began := s.deadline(3*time.Second), time.Now()

			var sum int64
			var err error
			switch rng.IntN(4) {
			case 0:
				_, err = cl.Put(callCtx, first, nil, long)
			case 1:
				other := oneOf(rng, client.OpPut(second, nil, long), client.OpPut(second, nil), client.OpDelete(second))
				_, err = cl.Txn(callCtx, client.Txn{Then: []client.Op{client.OpPut(first, nil, long), other}})
			default:
				sum, err = cl.IncrementWith(callCtx, fmt.Sprint(prefix, number), 1, client.WithTTL(s.shortTTL()))
			}
			s.recorder.RecordCall("key-ttls", number, history.CallPut, err)
			if sum != 1 {
				continue
			}

			if !earliestExpiry.IsZero() {
				s.reached(pathCounterExpired)
			}
			if early := time.Until(earliestExpiry); early > 0 {
				s.report(fmt.Errorf("counter %s%d expired %v early", prefix, number, early))
			}
			earliestExpiry = began.Add(s.shortTTL())
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		_, err := cl.DeletePrefix(ctx, rewritten)
		return err
	})
	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) error {
		left, err := cl.Count(ctx, client.Prefix(prefix))
		if left.Count > 0 {
			return fmt.Errorf("%d counters under %s never expired", left.Count, prefix)
		}
		return err
	})
}
