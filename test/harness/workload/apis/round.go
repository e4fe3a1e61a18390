package apis

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// requestTimeout exceeds the 10 s after which gateways give up, so that their errors are checked too.
	requestTimeout = 12 * time.Second
	retryPause     = 300 * time.Millisecond
	maxTraceLines  = 60
)

// round is a sequence of steps on fresh names.
type round struct {
	*Workload
	name   string
	isLast bool // the round began after Stop
	steps  int

	disconnectOneIn int // see write
	// mayInterfere is set if the round has interrupted a request in a way that can make one other request fail.
	mayInterfere atomic.Bool

	wrote   atomic.Bool
	values  atomic.Int64
	latency atomic.Int64 // duration of the last successful write

	mu    sync.Mutex // guards trace
	trace []string
}

// nextStep pauses, and reports whether a round of this length has another step.
func (r *round) nextStep(ctx context.Context, length int) bool {
	r.steps++
	if r.isLast {
		return r.steps <= recoverySteps
	}
	r.pause(ctx, r.Pause)
	return r.steps <= length && !r.stopping.Load() && ctx.Err() == nil
}

func (r *round) oneIn(n int) bool { return r.rng.IntN(n) == 0 }

func (r *round) randomDuration(limit time.Duration) time.Duration {
	return time.Duration(r.rng.Int64N(int64(limit) + 1))
}

// pause sleeps for a random time up to limit.
func (r *round) pause(ctx context.Context, limit time.Duration) {
	var woken <-chan struct{}
	if r.Wake != nil {
		woken = r.Wake.Wait()
	}
	select {
	case <-time.After(r.randomDuration(limit)):
	case <-woken:
	case <-ctx.Done(): // the next request fails
	}
}

// newValue returns a value that the round has not used yet.
func (r *round) newValue() string { return fmt.Sprint("v", r.values.Add(1)) }

// randomNode returns an index of Addrs.
func (r *round) randomNode() int { return r.rng.IntN(len(r.Addrs)) }

// keyPrefix returns a prefix for native keys, which puts them on one shard or on many.
func (r *round) keyPrefix() string {
	if r.oneIn(2) {
		return "api/{" + r.name + "}/"
	}
	return "api/" + r.name + "/"
}

// logf adds a line to the trace that a violation prints.
func (r *round) logf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.trace = append(r.trace[max(0, len(r.trace)-maxTraceLines):], time.Now().Format("04:05.000 ")+fmt.Sprintf(format, args...))
}

// request calls send with a timeout, and records the outcome.
func (r *round) request(ctx context.Context, label string, send func(context.Context) error) error {
	sendCtx, cancel := context.WithTimeout(ctx, max(r.Timeout, requestTimeout))
	defer cancel()
	began := time.Now()
	err := r.checkLoss(classifyNative(send(sendCtx)))

	r.logf("%s took %v: %v", label, time.Since(began), err)
	r.reportRequest(ctx, label, outageOf(err))
	switch {
	case errors.Is(err, errUnknown):
		r.unknown.Add(1)
	case errors.Is(err, errRejected):
		r.rejected.Add(1)
	default:
		r.served.Add(1)
	}
	return err
}

// reportRequest calls OnRequest, unless the round has caused the failure itself.
func (r *round) reportRequest(ctx context.Context, label string, outage error) {
	// A deadline comes from write, or from an enclosing request, which reports its own outcome. Nodes give up shortly before it.
	_, hasDeadline := ctx.Deadline()
	isProvoked := outage != nil && (hasDeadline || ctx.Err() != nil || r.mayInterfere.Swap(false))
	if r.OnRequest != nil && !isProvoked {
		r.OnRequest(label, outage)
	}
}

// write is like request, but sometimes disconnects while the request is in flight.
func (r *round) write(ctx context.Context, label string, send func(context.Context) error) error {
	if latency := time.Duration(r.latency.Load()); latency > 0 && !r.isLast && r.oneIn(r.disconnectOneIn) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.randomDuration(latency<<r.rng.IntN(4))) // some writes take many round trips
		defer cancel()
	}

	began := time.Now()
	err := r.request(ctx, label, send)
	if err == nil {
		r.wrote.Store(true)
		r.latency.Store(int64(time.Since(began)))
	}
	return err
}

// retry repeats an idempotent request until it gets a response or ctx is done.
func (r *round) retry(ctx context.Context, label string, send func(context.Context) error) error {
	for {
		err := r.request(ctx, label, send)
		if !isFault(err) || notify.Pause(ctx, retryPause) != nil {
			return err
		}
	}
}

// fetch is retry for a request with a result.
func fetch[T any](ctx context.Context, r *round, label string, send func(context.Context) (T, error)) (result T, err error) {
	err = r.retry(ctx, label, func(ctx context.Context) (err error) {
		result, err = send(ctx)
		return err
	})
	return result, err
}

// concurrently runs n functions and returns their errors.
func concurrently(n int, run func(i int) error) []error {
	errs := make([]error, n)
	var running sync.WaitGroup
	for i := range n {
		running.Go(func() { errs[i] = run(i) })
	}
	running.Wait()
	return errs
}
