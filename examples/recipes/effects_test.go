package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/server/kvdtest"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// The first letter of an item names its producer.
var items = strings.Fields("a0 a1 a2 a3 b0 b1 b2 b3 c0 c1 c2 c3")

// exercise runs a recipe with slow handlers and concurrent producers, and records its side effects.
type exercise struct {
	t      *testing.T
	client *client.Client
	queue  *concurrency.Queue

	mu      sync.Mutex // guards effects
	effects []string
}

func (e *exercise) compute(_ context.Context, item string) (string, error) {
	e.mu.Lock()
	e.effects = append(e.effects, item)
	e.mu.Unlock()
	time.Sleep(100 * time.Millisecond)
	return strings.ToUpper(item), nil
}

func (e *exercise) perform(ctx context.Context, item string) error {
	_, err := e.compute(ctx, item)
	return err
}

func (e *exercise) performFor(ctx context.Context, _, item string) error { return e.perform(ctx, item) }

// run runs two workers and three producers until the queue is empty. Each producer passes its items in order.
func (e *exercise) run(work func(context.Context) error, produce func(ctx context.Context, item string) error) {
	ctx, stop := context.WithCancel(poll.Context(e.t))
	var workers, producers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	for range 2 {
		workers.Go(func() { e.check(work(ctx)) })
	}
	for own := range slices.Chunk(items, 4) {
		producers.Go(func() {
			for _, item := range own {
				e.check(produce(ctx, item))
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
	producers.Wait()

	poll.Eventually(e.t, poll.Timeout(), 50*time.Millisecond, poll.True("an empty queue", func() bool {
		depth, err := e.queue.Depth(ctx)
		return err == nil && depth == concurrency.Depth{}
	}))
}

func (e *exercise) push(ctx context.Context, item string) error {
	return e.queue.Push(ctx, []byte(item))
}

func (e *exercise) check(err error) {
	if err != nil {
		e.t.Error(err)
	}
}

// wantEffects compares the side effects, in any order.
func (e *exercise) wantEffects(want []string) {
	e.t.Helper()
	if got := slices.Sorted(slices.Values(e.effects)); !slices.Equal(got, slices.Compact(slices.Sorted(slices.Values(want)))) {
		e.t.Errorf("got the side effects %v, want each of %v once", e.effects, want)
	}
}

func (e *exercise) wantValue(key, want string) {
	e.t.Helper()
	if kv, err := e.client.Get(e.t.Context(), key); string(kv.Value) != want {
		e.t.Errorf("%s: got %q (%v), want %q", key, kv.Value, err, want)
	}
}

// TestEffects: if nothing fails, each recipe for jobs has each side effect once.
func TestEffects(t *testing.T) {
	c := kvdtest.Start(t).Client()
	for queue, test := range map[string]func(*exercise){
		"customers": (*exercise).ordered, "jobs": (*exercise).worker, "emails": (*exercise).throttle, "parts": (*exercise).fanIn,
		"tasks": (*exercise).result, "objects": (*exercise).reconciler, "ticks": (*exercise).recurring, "timeouts": (*exercise).checkout,
	} {
		t.Run(queue, func(t *testing.T) {
			t.Parallel()
			test(&exercise{t: t, client: c, queue: concurrency.NewQueue(c, queue)})
		})
	}
}

func (e *exercise) ordered() {
	steps := taskSteps{perform: e.performFor, record: func(tx *client.Tx, _, _ string) error { return tx.Increment("app/tasks", 1) }}
	e.run(func(ctx context.Context) error { return runInOrder(ctx, e.client, e.queue, steps) },
		func(ctx context.Context, item string) error { return submit(ctx, e.client, e.queue, "acme", item) })

	slices.SortStableFunc(e.effects, func(a, b string) int { return strings.Compare(a[:1], b[:1]) })
	if !slices.Equal(e.effects, items) {
		e.t.Errorf("got the side effects %v by producer, want %v", e.effects, items)
	}
	e.wantValue("app/tasks", fmt.Sprint(len(items)))
}

func (e *exercise) worker() {
	e.run(func(ctx context.Context) error { return runWorker(ctx, e.client, e.perform) }, e.push)
	e.wantEffects(items)
	for _, item := range items {
		e.wantValue("app/done/"+item, "1")
	}
}

func (e *exercise) throttle() {
	e.run(func(ctx context.Context) error {
		return sendEmails(ctx, e.client, e.queue, func(item string) error { return e.perform(ctx, item) })
	}, e.push)
	e.wantEffects(items)
}

func (e *exercise) fanIn() {
	f := fanIn{client: e.client, parts: e.queue, merges: concurrency.NewQueue(e.client, "merges")}
	e.run(func(ctx context.Context) error { return f.runParts(ctx, e.compute) }, func(ctx context.Context, item string) error {
		batch := item[1:]
		return f.start(ctx, batch, []string{"a" + batch, "b" + batch, "c" + batch})
	})
	e.wantEffects(items)
	if depth, err := f.merges.Depth(e.t.Context()); depth.Waiting != 4 {
		e.t.Errorf("got the merges %+v (%v), want 4", depth, err)
	}
}

func (e *exercise) result() {
	e.run(func(ctx context.Context) error { return runTasks(ctx, e.client, e.queue, e.compute) }, func(ctx context.Context, item string) error {
		id := item[1:]
		if got, err := awaitResult(ctx, e.client, e.queue, id, "x"+id); got != "X"+id {
			return errors.Join(err, fmt.Errorf("got the result %q, want X%s", got, id))
		}
		return nil
	})
	e.wantEffects([]string{"x0", "x1", "x2", "x3"})
}

func (e *exercise) reconciler() {
	e.run(func(ctx context.Context) error { return runReconciler(ctx, e.queue, e.performFor) },
		func(ctx context.Context, item string) error { return setSpec(ctx, e.client, e.queue, "web", item) })
	e.wantEffects(e.effects)
	e.wantValue("app/specs/web", e.effects[len(e.effects)-1])
}

// recurring has no producers, and its own queue is never empty.
func (e *exercise) recurring() {
	schedule := concurrency.NewQueue(e.client, "schedule")
	tick := func(tx *client.Tx, due int64) error { return e.perform(tx.Context(), fmt.Sprint(due)) }
	e.run(func(ctx context.Context) error { return runRecurring(ctx, e.client, schedule, 1, tick) }, func(ctx context.Context, _ string) error {
		for ticks := 0; ticks < 3 && ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
			e.mu.Lock()
			ticks = len(e.effects)
			e.mu.Unlock()
		}
		return ctx.Err()
	})
	e.wantEffects(e.effects)
}

func (e *exercise) checkout() {
	s := shop{client: e.client, timeouts: e.queue}
	_, err := e.client.Put(e.t.Context(), "app/stock/tea", fmt.Append(nil, len(items)))
	e.check(err)
	expire := func(ctx context.Context, job concurrency.Message) error {
		return errors.Join(e.perform(ctx, job.Name), s.expireOrder(ctx, job))
	}

	var unpaid []string
	e.run(func(ctx context.Context) error { return e.queue.Work(ctx, expire) }, func(ctx context.Context, order string) error {
		e.check(s.placeOrder(ctx, order, "tea", 0 /* timeout */))
		paid, err := s.payOrder(ctx, order)
		e.mu.Lock()
		defer e.mu.Unlock()
		if !paid {
			unpaid = append(unpaid, order)
		}
		return err
	})
	e.wantEffects(unpaid)
	e.wantValue("app/stock/tea", fmt.Sprint(len(unpaid)))
}
