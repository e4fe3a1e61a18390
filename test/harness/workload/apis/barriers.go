package apis

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// playBarrier checks that a barrier blocks exactly until it is released or its session is lost.
func playBarrier(ctx context.Context, r *round) error {
	name := "api/" + r.name
	return r.withSessions(ctx, 1, func(_ int, owner *concurrency.Session) error {
		if err := r.write(ctx, "hold", owner.Barrier(name).Hold); err != nil {
			return err
		}

		var releasing atomic.Bool
		return r.withSessions(ctx, 2, func(i int, s *concurrency.Session) error {
			if i == 0 {
				r.pause(ctx, sessionTTL)
				releasing.Store(true)
				return r.retry(ctx, "release", s.Barrier(name).Release)
			}
			err := r.retry(ctx, "wait", s.Barrier(name).Wait)
			if err == nil && !releasing.Load() && owner.Err() == nil {
				return errors.New("a waiter passed a barrier that is held")
			}
			return err
		})
	})
}

// playDoubleBarrier checks that a double barrier opens for all participants or for none, even if one gives up.
func playDoubleBarrier(ctx context.Context, r *round) error {
	const size = 2
	var arrived, entered, excluded, leaving atomic.Int32
	var sessions [size]atomic.Pointer[concurrency.Session]
	givesUp := !r.isLast && r.oneIn(2)
	patience, giveUp := context.WithCancel(ctx)
	defer giveUp()

	err := r.withSessions(ctx, size, func(i int, s *concurrency.Session) error {
		sessions[i].Store(s)
		barrier := s.DoubleBarrier(r.name, size)
		if err := r.write(ctx, "grant", func(ctx context.Context) error { _, err := s.Lease(ctx); return err }); err != nil {
			giveUp()
			return err
		}

		r.pause(ctx, 3*r.Pause)
		if arrived.Add(1) == size && givesUp {
			time.AfterFunc(r.randomDuration(3*time.Duration(r.latency.Load())), giveUp)
		}
		err := r.request(patience, "enter", barrier.Enter)
		if errors.Is(err, errRejected) && s.Err() == nil {
			excluded.Add(1)
		}
		if err != nil {
			return err
		}
		entered.Add(1)
		if arrived.Load() < size {
			return errors.New("the barrier opened before all participants had arrived")
		}

		if r.oneIn(2) {
			r.pause(ctx, r.Pause)
		}
		leaving.Add(1)
		began := time.Now()
		err = r.request(ctx, "leave", barrier.Leave)
		mustWait := !givesUp && entered.Load() == size && sessions[1-i].Load().Err() == nil
		if err == nil && mustWait && leaving.Load() < size {
			return fmt.Errorf("a participant left after %v, without waiting for the other", time.Since(began))
		}
		return err
	})
	if entered.Load() > 0 && excluded.Load() > 0 {
		return errors.New("the barrier opened for only one participant")
	}
	return err
}
