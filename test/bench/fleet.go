package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// fleetTimeout is how long requests may take after the end of a load, and how long clients may take to connect.
	fleetTimeout = time.Minute
	// fleetLoaders is the number of concurrent puts that load the keys of a row.
	fleetLoaders = 200
	// gatherTime is how long a load on hot keys runs before it is measured, so that kvd can gather their slots.
	gatherTime = 15 * time.Second
)

// fleetLoad is a load from separate clients. Each has its own connections and at most one request in flight.
type fleetLoad struct {
	clients int
	// rate is the number of requests per second of all clients together, with Poisson arrivals. 0 means a closed loop.
	rate float64
	// prepare loads the keys into a cluster, and returns the workload for all of its rounds.
	prepare func(context.Context, fleetClient) (fleetWorkload, error)
	// watchPrefix makes the clients watch instead, while a writer puts at the given rate. An operation is then one event at
	// one client.
	watchPrefix string
	// gathers is set for hot keys. In all other rows kvd's plan is paused, so that keys on different shards stay there.
	gathers bool
}

// fleetWorkload returns the function with which a client executes one operation.
type fleetWorkload func(context.Context, fleetClient) func() error

// fleetRun runs a load for some time, and waits for its last operations.
type fleetRun func(time.Duration) error

func (o options) fleetDurations() (warmUp, measure time.Duration) {
	switch {
	case o.duration > 0:
		measure = o.duration
	case o.quick:
		measure = 3 * time.Second
	default:
		measure = 20 * time.Second
	}
	return measure / 10, measure
}

func (l *fleetLoad) preload(ctx context.Context, o options, sys system) (workload fleetWorkload, err error) {
	if l.prepare == nil {
		return nil, nil
	}

	c, err := connectFleetClient(sys)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	workload, err = l.prepare(ctx, c)
	k, isKvd := c.(kvdFleetClient)
	if err != nil || !isKvd {
		return workload, err
	}

	if _, _, err := k.Admin().SetPolicy(ctx, client.PolicyChange{Paused: new(!l.gathers)}, false /* dryRun */); err != nil {
		return nil, err
	}
	if l.gathers {
		o.duration = gatherTime
		_, err = l.measure(ctx, o, sys, workload)
	}
	return workload, err
}

// measure connects the clients, warms up, and measures one round.
func (l *fleetLoad) measure(ctx context.Context, o options, sys system, workload fleetWorkload) (s sample, err error) {
	warmUp, duration := o.fleetDurations()
	ctx, cancel := context.WithTimeout(ctx, warmUp+duration+2*fleetTimeout)
	var watchers sync.WaitGroup
	clients, err := connectFleet(ctx, sys, l.clients)
	defer func() {
		cancel()
		watchers.Wait()
		for _, c := range clients {
			err = errors.Join(err, c.Close())
		}
	}()
	if err != nil {
		return s, err
	}

	var recorder fleetRecorder
	var run fleetRun
	if l.watchPrefix == "" {
		run = l.requestRun(ctx, clients, workload, &recorder)
	} else {
		run = l.watchRun(ctx, clients, &watchers, &recorder)
	}
	if err := run(warmUp); err != nil {
		return s, err
	}
	warmed := recorder.take(warmUp)

	self := selfCPU()
	window, err := sys.nodes().observeCPU(func() error { return run(duration) })
	if err != nil {
		return s, err
	}
	clientTime := selfCPU() - self

	s.Result = recorder.take(window.elapsed)
	s.Errors += warmed.Errors
	s.warmUpOps = warmed.Ops
	s.setCosts(usage{}, usage{CPU: window.used}, clientTime)
	if s.Ops == 0 {
		return s, fmt.Errorf("no operation succeeded: %v", s.ErrorSamples)
	}
	s.BusiestCPU = float64(window.busiest.Microseconds()) / float64(s.Ops)
	return s, sys.nodes().checkRunning()
}

// connectFleet returns clients that have used their connections to all leaders. The caller closes them, even after an error.
func connectFleet(ctx context.Context, sys system, count int) (clients []fleetClient, err error) {
	probes, err := sys.probes(ctx)
	if err != nil {
		return nil, err
	}

	var connecting errgroup.Group
	connecting.SetLimit(16)
	for range count {
		c, err := connectFleetClient(sys)
		if err != nil {
			return clients, errors.Join(err, connecting.Wait())
		}
		clients = append(clients, c)

		// The etcd client sends consecutive requests to different nodes.
		for i := range max(len(probes), len(sys.nodes())) {
			connecting.Go(func() error { return c.get(ctx, probes[i%len(probes)].key) })
		}
	}
	return clients, connecting.Wait()
}

func (l *fleetLoad) requestRun(ctx context.Context, clients []fleetClient, workload fleetWorkload, recorder *fleetRecorder) fleetRun {
	var operations []func() error
	for _, c := range clients {
		operations = append(operations, workload(ctx, c))
	}

	return func(duration time.Duration) error {
		end := time.Now().Add(duration)
		var running sync.WaitGroup
		for _, operation := range operations {
			running.Go(func() {
				repeatUntil(ctx, end, l.rate/float64(len(clients)), func(due time.Time) { recorder.add(due, operation()) })
			})
		}
		running.Wait()
		return ctx.Err()
	}
}

// repeatUntil calls send at a rate, or back to back if that is 0. It passes the time at which the request was due, so that
// latencies include the wait behind a slow request (no coordinated omission).
func repeatUntil(ctx context.Context, end time.Time, perSecond float64, send func(due time.Time)) {
	for due := time.Now(); ctx.Err() == nil; {
		if perSecond > 0 {
			due = due.Add(time.Duration(rand.ExpFloat64() / perSecond * float64(time.Second)))
			_ = pause(ctx, min(time.Until(due), time.Until(end)))
		} else {
			due = time.Now()
		}

		if !due.Before(end) {
			return
		}
		send(due)
	}
}

// watchRun starts a watch on each client. The run fails unless every watch receives every put.
func (l *fleetLoad) watchRun(ctx context.Context, clients []fleetClient, watchers *sync.WaitGroup, recorder *fleetRecorder) fleetRun {
	ctx, fail := context.WithCancelCause(ctx)
	var established, undelivered atomic.Int64
	for _, c := range clients {
		markEstablished := sync.OnceFunc(func() { established.Add(1) })
		watchers.Go(func() {
			fail(c.watch(ctx, l.watchPrefix, func(value []byte) {
				markEstablished()
				if len(value) > 0 {
					recorder.add(time.Unix(0, int64(binary.BigEndian.Uint64(value))), nil)
					undelivered.Add(-1)
				}
			}))
		})
	}

	put := func(value []byte) {
		if err := clients[0].put(ctx, fmt.Sprint(l.watchPrefix, rand.N(100)), value); err != nil {
			fail(err)
		}
	}
	return func(duration time.Duration) error {
		for established.Load() < int64(len(clients)) && pause(ctx, 50*time.Millisecond) == nil {
			put(nil)
		}

		repeatUntil(ctx, time.Now().Add(duration), l.rate, func(due time.Time) {
			undelivered.Add(int64(len(clients)))
			put(binary.BigEndian.AppendUint64(nil, uint64(due.UnixNano())))
		})
		for undelivered.Load() > 0 && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		return context.Cause(ctx)
	}
}

// fleetRecorder collects the outcomes of operations.
type fleetRecorder struct {
	mu        sync.Mutex // guards the fields below
	latencies []time.Duration
	failures  bench.Result
}

func (r *fleetRecorder) add(due time.Time, err error) {
	latency := time.Since(due)
	r.mu.Lock()
	defer r.mu.Unlock()

	if err != nil {
		r.failures.Errors++
		r.failures.ErrorSamples = []string{err.Error()}
		return
	}
	r.latencies = append(r.latencies, latency)
}

// take returns the result and resets the recorder.
func (r *fleetRecorder) take(elapsed time.Duration) bench.Result {
	r.mu.Lock()
	defer r.mu.Unlock()

	res := r.failures
	res.Ops = int64(len(r.latencies))
	res.Seconds = elapsed.Seconds()
	res.OpsPerSecond = float64(res.Ops) / res.Seconds
	if res.Ops > 0 {
		slices.Sort(r.latencies)
		res.Latency.P50 = float64(r.latencies[res.Ops/2].Microseconds())
		res.Latency.P99 = float64(r.latencies[res.Ops*99/100].Microseconds())
	}

	r.latencies, r.failures = nil, bench.Result{}
	return res
}
