package apis

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// withSessions runs n participants concurrently, each with its own session. The sessions stay open until all have returned.
func (r *round) withSessions(ctx context.Context, n int, run func(i int, s *concurrency.Session) error) error {
	sessions := make([]*concurrency.Session, n)
	for i := range sessions {
		s, err := concurrency.NewSession(r.Clients[i%len(r.Clients)], concurrency.TTL(sessionTTL))
		if err != nil {
			return err
		}
		defer func() { _ = s.Close(context.WithoutCancel(ctx)) }() // if this fails, its leases expire
		sessions[i] = s
	}
	return worstError(concurrently(n, func(i int) error { return run(i, sessions[i]) })...)
}

func (r *round) deletePrefix(ctx context.Context, prefix string) error {
	return r.retry(ctx, "clean up", func(ctx context.Context) error {
		_, err := r.Clients[0].DeletePrefix(ctx, prefix)
		return err
	})
}

// holders checks the grants of one lock.
type holders struct {
	capacity int

	mu      sync.Mutex
	weights map[*concurrency.Session]int
	tokens  map[uint64]bool
	err     error // kept here, because the library may join it with a fault
}

func newHolders(capacity int) *holders {
	return &holders{capacity: capacity, weights: make(map[*concurrency.Session]int), tokens: make(map[uint64]bool)}
}

// enter records that a session uses part of the capacity until it calls leave or is lost.
func (h *holders) enter(s *concurrency.Session, token uint64, weight int) (leave func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for earlier := range h.tokens {
		if earlier == token || (earlier > token && weight == h.capacity && s.Err() == nil) {
			h.err = fmt.Errorf("got token %d after token %d", token, earlier)
		}
	}
	h.tokens[token] = true
	h.weights[s] = weight

	used := 0
	for holder, weight := range h.weights {
		if holder.Err() == nil {
			used += weight
		}
	}
	if used > h.capacity {
		h.err = fmt.Errorf("with token %d, the holders use %d of a capacity of %d", token, used, h.capacity)
	}

	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		delete(h.weights, s)
	}
}

// playSharedLocks checks the capacity of a semaphore or a read-write lock.
func playSharedLocks(ctx context.Context, r *round) error {
	const contenders = 3
	h := newHolders(contenders)
	isSemaphore := r.oneIn(2)
	if isSemaphore {
		h.capacity = 1 + r.rng.IntN(contenders-1)
	}

	err := r.withSessions(ctx, contenders, func(_ int, s *concurrency.Session) error {
		mutex, semaphore := s.RWMutex(r.name), s.Semaphore(r.name, h.capacity)
		acquire, try := mutex.RLock, mutex.TryRLock
		weight := 1
		if isSemaphore {
			acquire, try = semaphore.Acquire, semaphore.TryAcquire
		} else if r.oneIn(2) {
			acquire, try = mutex.Lock, mutex.TryLock
			weight = h.capacity
		}
		if r.oneIn(3) {
			acquire = try
		}

		r.pause(ctx, r.Pause)
		var held *concurrency.Held
		err := r.write(ctx, "acquire", func(ctx context.Context) (err error) {
			held, err = acquire(ctx)
			return err
		})
		if err != nil {
			return ignore(err, client.ErrLockHeld)
		}

		leave := h.enter(s, held.Token(), weight)
		r.pause(ctx, 3*r.Pause)
		leave()
		return r.write(ctx, "unlock", held.Unlock)
	})
	return worstError(h.err, err)
}

var errJobFailed = errors.New("the job failed on purpose")

// playOnce checks that Once succeeds only after a job has, and that no job runs concurrently or afterwards.
func playOnce(ctx context.Context, r *round) error {
	h := newHolders(1)
	var completed, acknowledged, repeated atomic.Bool
	err := r.withSessions(ctx, 3, func(_ int, s *concurrency.Session) error {
		job := func(ctx context.Context, token uint64) error {
			defer h.enter(s, token, 1)()
			if acknowledged.Load() && s.Err() == nil {
				repeated.Store(true)
			}
			r.pause(ctx, 2*r.Pause)
			if r.oneIn(3) {
				return errJobFailed
			}
			completed.Store(true)
			return nil
		}

		r.pause(ctx, 3*r.Pause)
		if err := r.write(ctx, "once", func(ctx context.Context) error { return s.Once(ctx, r.name, job) }); err != nil {
			return ignore(err, errJobFailed)
		}
		acknowledged.Store(true)
		if !completed.Load() {
			return errors.New("a call of Once succeeded, but no job did")
		}
		return nil
	})
	if repeated.Load() {
		return errors.New("a job ran after Once had succeeded")
	}
	return worstError(h.err, err, r.deletePrefix(ctx, "once/{"+r.name+"}/"))
}

// playElection checks that an election has one leader, whose token and value others see.
func playElection(ctx context.Context, r *round) error {
	h := newHolders(1)
	err := r.withSessions(ctx, 2, func(_ int, s *concurrency.Session) error {
		election, value := s.Election(r.name), r.newValue()
		lead := func(ctx context.Context, token uint64) error {
			defer h.enter(s, token, 1)()
			r.pause(ctx, 3*r.Pause)
			return r.request(ctx, "read the leader", func(ctx context.Context) error {
				got, err := r.readLeader(ctx, election)
				if err == nil && s.Err() == nil && (got.Token != token || string(got.Value) != value) {
					return fmt.Errorf("the leader is %+v, want token %d and value %q", got, token, value)
				}
				return err
			})
		}

		return r.write(ctx, "lead", func(ctx context.Context) (leadErr error) {
			if r.oneIn(2) {
				err := election.Lead(ctx, []byte(value), func(ctx context.Context, token uint64) error {
					leadErr = worstError(leadErr, lead(ctx, token))
					return nil
				})
				return worstError(leadErr, classifyNative(err))
			}

			leadership, err := election.Campaign(ctx, nil)
			if err != nil {
				return err
			}
			defer func() {
				if errors.Is(leadErr, context.DeadlineExceeded) {
					r.mayInterfere.Store(true) // the other candidate waits in vain unless this one has resigned
				}
			}()
			err = leadership.Proclaim(ctx, []byte(value))
			if err != nil && s.Err() != nil {
				return s.Err()
			}
			if err != nil {
				return err
			}
			return worstError(lead(ctx, leadership.Token()), classifyNative(leadership.Resign(ctx)))
		})
	})
	return worstError(h.err, err)
}

func (r *round) readLeader(ctx context.Context, election concurrency.Election) (concurrency.Leader, error) {
	if r.oneIn(2) {
		for leader, err := range election.Observe(ctx) {
			return leader, err
		}
	}
	return election.Leader(ctx)
}
