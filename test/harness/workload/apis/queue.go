package apis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

// reorderWindow is how long after a push later messages may overtake it.
const reorderWindow = time.Second

// playPriorityQueue fills a queue, and checks that listings and a consumer get exactly its messages, in order.
func playPriorityQueue(ctx context.Context, r *round) error {
	err := r.withSessions(ctx, 1, func(_ int, s *concurrency.Session) error {
		q := s.PriorityQueue(r.name, concurrency.Visibility(sessionTTL))
		want, err := r.fillQueue(ctx, q)
		if err != nil {
			return err
		}

		time.Sleep(reorderWindow)
		if err := r.request(ctx, "list", func(ctx context.Context) error { return r.checkWaiting(ctx, q, want) }); err != nil && !isFault(err) {
			return err
		}
		for _, value := range want {
			if err := r.request(ctx, "consume "+value, func(ctx context.Context) error { return r.consume(ctx, q, value) }); err != nil {
				return err
			}
		}
		return r.retry(ctx, "list", func(ctx context.Context) error { return r.checkWaiting(ctx, q, nil) })
	})
	return worstError(err, r.deletePrefix(ctx, concurrency.QueuePrefix(r.name)))
}

// fillQueue returns the values that it has pushed, in delivery order.
func (r *round) fillQueue(ctx context.Context, q concurrency.PriorityQueue) ([]string, error) {
	const levels = concurrency.MaxPriority + 1
	count, size := 1+r.rng.IntN(levels/2), 0
	priorities := r.rng.Perm(levels)[:1+r.rng.IntN(count)]
	if r.LargeMessages && r.rounds.Load() == 1 {
		count, size = levels, 950_000
		priorities = r.rng.Perm(levels)
	}

	var byRank [levels][]string
	for i := range count {
		value, priority := r.newValue(), priorities[i%len(priorities)]
		err := r.request(ctx, fmt.Sprintf("push %s at %d", value, priority), func(ctx context.Context) error {
			return q.Push(ctx, []byte(value+strings.Repeat(" ", size)), priority)
		})
		if errors.Is(err, errRejected) {
			continue
		}
		if err != nil {
			return nil, err
		}
		r.wrote.Store(true)
		rank := concurrency.MaxPriority - priority
		byRank[rank] = append(byRank[rank], value)
	}
	return slices.Concat(byRank[:]...), nil
}

func messageValue(m concurrency.Message) string { return strings.TrimSpace(string(m.Value)) }

func (r *round) checkWaiting(ctx context.Context, q concurrency.PriorityQueue, want []string) error {
	messages, err := q.Waiting(ctx, len(want)+1)
	if err != nil {
		return err
	}
	var got []string
	for _, m := range messages {
		got = append(got, messageValue(m))
	}
	if !slices.Equal(got, want) {
		return fmt.Errorf("the waiting messages are %q, want %q", got, want)
	}

	depth, err := q.Depth(ctx)
	if err != nil {
		return err
	}
	if depth != (concurrency.Depth{Waiting: uint64(len(want))}) {
		return fmt.Errorf("the depth is %+v, want %d waiting messages", depth, len(want))
	}

	// The list takes longer with each queue of the other workloads, and can exceed every timeout on a slow network. So it must
	// not be part of the round's last check, which is retried until it succeeds.
	if len(want) == 0 {
		return nil
	}
	names, more, err := concurrency.Queues(ctx, r.Clients[1], 100)
	if err == nil && !more && !slices.Contains(names, r.name) {
		return fmt.Errorf("the queues are %q, want %s among them", names, r.name)
	}
	return err
}

func (r *round) consume(ctx context.Context, q concurrency.PriorityQueue, want string) error {
	began := time.Now()
	m, err := q.Pop(ctx)
	if err != nil {
		return err
	}
	if got := messageValue(m); got != want {
		return fmt.Errorf("got the message %q, want %q", got, want)
	}

	err = q.Do(ctx, m, func(ctx context.Context) error {
		r.pause(ctx, 2*r.Pause)
		return nil
	})
	if errors.Is(err, concurrency.ErrNotTaken) && time.Since(began) >= sessionTTL {
		return fmt.Errorf("%w: %w", errRejected, err)
	}
	return err
}
