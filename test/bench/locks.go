package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// contenders is the number of clients that compete for one lock.
	contenders = 8
	// idleWaiters is the number of clients that wait for a lock which is not released.
	idleWaiters = 1000
	// queueClients push and pop messages. Between the two measurements, queuePassed messages pass through the queue.
	queueClients     = 1024
	queuePassed      = 1_000_000
	quickQueuePassed = 50_000
)

// lockParts are the measurements of runLocks. Each adds a few lines to the table.
var lockParts = []struct {
	name    string
	measure func(context.Context, options, *kvd, kvdTarget) ([][]string, error)
}{
	{"leases", measureLiveLeases},
	{"expiry", measureExpiry},
	{"hand-over", measureHandOver},
	{"waiters", measureWaiters},
	{"queue", measureQueue},
}

// runLocks measures the cost of leases, locks and queues.
func runLocks(ctx context.Context, o options) error {
	t := markdownTable{{"", "measured", "aim"}}
	for _, part := range lockParts {
		if len(o.onlyRows) > 0 && !slices.Contains(o.onlyRows, part.name) {
			continue
		}
		lines, err := measureLocks(ctx, o, part.name, part.measure)
		if err != nil {
			return fmt.Errorf("%s: %w", part.name, err)
		}
		o.printProgress("  %s: %v\n", part.name, lines)
		t = append(t, lines...)
	}
	if len(t) == 1 {
		return errors.New("--only: there is no such part")
	}
	return t.print(os.Stdout)
}

// measureLocks runs one measurement on a new cluster.
func measureLocks(
	ctx context.Context, o options, name string, measure func(context.Context, options, *kvd, kvdTarget) ([][]string, error),
) (lines [][]string, err error) {
	dir := filepath.Join(o.dir, name)
	k, err := newKvd(o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, k.nodes().kill(), o.removeUnlessKept(dir)) }()
	if err := launch(ctx, k, o.plan().settleTime); err != nil {
		return nil, err
	}
	t, err := k.connectTarget(false)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, t.close()) }()
	lines, err = measure(ctx, o, k, t.(kvdTarget))
	return lines, errors.Join(err, ctx.Err(), k.nodes().checkRunning())
}

// measureHandOver measures how long a lock takes to pass from one client to the next, and how long a put takes. The two
// loads take turns.
func measureHandOver(ctx context.Context, o options, _ *kvd, t kvdTarget) ([][]string, error) {
	p := o.plan()
	var handOvers, puts []sample
	for range max(p.rounds, 3) {
		for _, m := range []struct {
			load bench.Config
			to   *[]sample
		}{{hotLoad(bench.Put, 1), &puts}, {hotLoad(bench.LockHandOver, contenders), &handOvers}} {
			m.load.Duration = p.measureTime / 2
			res, err := bench.Run(ctx, t, m.load)
			if err != nil {
				return nil, err
			}
			*m.to = append(*m.to, sample{Result: res})
		}
	}

	p50 := func(s sample) float64 { return s.Latency.P50 }
	handOver, put := medianBy(handOvers, p50), medianBy(puts, p50)
	return [][]string{{
		fmt.Sprintf("a lock that %d want, from one to the next: p50, and that of two puts", contenders),
		fmt.Sprintf("%s, %s: %.2f times", formatLatency(handOver), formatLatency(2*put), handOver/2/put), "1.2 times",
	}}, nil
}

// measureWaiters compares the CPU usage of idle nodes with and without many clients that wait for a lock.
func measureWaiters(ctx context.Context, _ options, k *kvd, t kvdTarget) (lines [][]string, err error) {
	withoutWaiters, _, err := measureIdle(ctx, k)
	if err != nil {
		return nil, err
	}

	s, err := concurrency.NewSession(t.KV)
	if err != nil {
		return nil, err
	}
	waitCtx, stop := context.WithCancel(ctx)
	var waiters sync.WaitGroup
	defer func() {
		stop()
		waiters.Wait()
		err = errors.Join(err, s.Close(ctx))
	}()

	held, err := s.Mutex("lock").Lock(ctx)
	if err != nil {
		return nil, err
	}
	for range idleWaiters {
		waiters.Go(func() { _, _ = s.Mutex(held.Name()).Lock(waitCtx) }) // returns an error when waitCtx ends
	}

	for n := 0; n < idleWaiters; {
		state, err := t.KV.LockState(ctx, held.Name())
		err = errors.Join(err, pause(ctx, time.Second))
		if err != nil {
			return nil, err
		}
		n = state.Waiting
	}

	withWaiters, _, err := measureIdle(ctx, k)
	if err != nil {
		return nil, err
	}
	return [][]string{{
		fmt.Sprintf("CPU of an idle node, of a core, and with %s who wait for a lock", formatNumber(idleWaiters)),
		fmt.Sprintf("%.1f %%, %.1f %%", withoutWaiters, withWaiters), "the same",
	}}, nil
}

// measureQueue measures a queue, first when it is new, and then after many messages have passed through it.
func measureQueue(ctx context.Context, o options, k *kvd, t kvdTarget) (lines [][]string, err error) {
	q, err := bench.NewClientQueue(t.Client, "queue")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, q.Close()) }()

	p, passed := o.plan(), int64(queuePassed)
	if o.quick {
		passed = quickQueuePassed
	}

	measure := func(label, aim string) error {
		cfg := hotLoad(bench.Queue, queueClients)
		cfg.Duration = p.measureTime
		s, err := measureLoad(ctx, k, q, cfg)
		if err != nil {
			return err
		}
		if s.Errors > 0 {
			return fmt.Errorf("%d operations failed: %v", s.Errors, s.ErrorSamples)
		}
		lines = append(lines, []string{
			fmt.Sprintf("push, pop and ack of a message, %d at once%s: a second", queueClients, label),
			fmt.Sprintf("%s (p99 %s, CPU %.0f + %.0f us)", formatNumber(s.OpsPerSecond), formatLatency(s.Latency.P99), s.ServerCPU, s.ClientCPU), aim,
		})
		return nil
	}

	if err := measure("", "10,000"); err != nil {
		return nil, err
	}

	cfg := hotLoad(bench.Queue, queueClients)
	cfg.Total = passed
	if _, err := bench.Run(ctx, q, cfg); err != nil {
		return nil, err
	}
	return lines, measure(fmt.Sprintf(", after %s have passed", formatNumber(float64(passed))), "the same")
}
