package apis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	maxJobs        = 3
	maxJobAttempts = 2
	maxJobDelay    = 2 * time.Second
	jobWait        = 2 * time.Second
)

// jobQueue is a queue in one API. Each message is the key of an order. Methods return errNotFound if there is no such message.
type jobQueue interface {
	// submit creates an order and pushes its job in one transaction, unless the order exists.
	submit(ctx context.Context, order string, priority int, delay time.Duration) error
	pop(ctx context.Context) (concurrency.Message, error)
	nack(ctx context.Context, id string, delay time.Duration) error
	// complete rewrites the order and acknowledges its job in one transaction.
	complete(ctx context.Context, m concurrency.Message) error
	retryDead(ctx context.Context) error
	depth(ctx context.Context) (concurrency.Depth, error)
	version(ctx context.Context, order string) (uint64, error)
}

// playJobs checks that no job is delivered before its delay, and that each order is completed exactly once, although jobs fail,
// become dead letters, and have their transactions retried.
func playJobs(ctx context.Context, r *round, q jobQueue, prefix string) error {
	notBefore := make(map[string]time.Time) // by order
	for i := range 1 + r.rng.IntN(maxJobs) {
		if i > 0 && r.stopping.Load() {
			break
		}
		order, delay := prefix+r.newValue(), r.drawJobDelay()
		notBefore[order] = time.Now().Add(delay)
		err := r.retry(ctx, "submit "+order, func(ctx context.Context) error {
			return q.submit(ctx, order, r.rng.IntN(concurrency.MaxPriority+1), delay)
		})
		if err != nil {
			return err
		}
		r.wrote.Store(true)
	}

	for {
		depth, err := fetch(ctx, r, "depth", q.depth)
		if err != nil {
			return err
		}
		if depth == (concurrency.Depth{}) {
			break
		}
		if depth.Dead > 0 {
			err = r.retry(ctx, "retry dead letters", q.retryDead)
		} else {
			err = r.processJob(ctx, q, notBefore)
		}
		if ignore(err, errNotFound, errRejected, errUnknown) != nil {
			return err
		}
		r.pause(ctx, r.Pause/2)
	}

	for order := range notBefore {
		version, err := fetch(ctx, r, "read "+order, func(ctx context.Context) (uint64, error) { return q.version(ctx, order) })
		if err != nil {
			return err
		}
		if version != 2 {
			return fmt.Errorf("order %s has version %d, want one submission and one completion", order, version)
		}
	}
	return nil
}

func (r *round) drawJobDelay() time.Duration {
	return time.Duration(r.rng.IntN(int(maxJobDelay/time.Second)+1)) * time.Second
}

func (r *round) processJob(ctx context.Context, q jobQueue, notBefore map[string]time.Time) error {
	m, err := fetch(ctx, r, "pop", q.pop)
	if err != nil {
		return err
	}
	order := string(m.Value)
	due, known := notBefore[order]
	isEarly := time.Now().Before(due)
	if isEarly && r.HadWrongClocks != nil {
		isEarly = !r.HadWrongClocks(due.Add(-maxJobDelay), time.Now())
	}
	if !known || isEarly || m.Attempts > maxJobAttempts {
		return fmt.Errorf("got job %q in attempt %d, want a submitted job within %d attempts, and not before %v", order, m.Attempts, maxJobAttempts, due)
	}

	complete := func(ctx context.Context) error { return q.complete(ctx, m) }
	if r.stopping.Load() || r.oneIn(2) {
		return r.retry(ctx, "complete "+order, complete)
	}

	sent, delay := time.Now(), r.drawJobDelay()
	if err := r.write(ctx, "nack "+order, func(ctx context.Context) error { return q.nack(ctx, m.ID, delay) }); err != nil {
		return err
	}
	if m.Attempts < maxJobAttempts {
		notBefore[order] = sent.Add(delay)
	}
	if err := r.request(ctx, "complete the requeued "+order, complete); err != nil {
		return err
	}
	return errors.New("a delivery was acknowledged after its nack")
}
