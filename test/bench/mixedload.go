package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// callPeriod is the time between two calls of a kind. A slow call does not hold up the next one.
	callPeriod = 250 * time.Millisecond
	// callTimeout is the deadline of each call.
	callTimeout = 10 * time.Second
	// healthyTime is how long calls are made before the fault.
	healthyTime = 2 * time.Second
)

// callKinds are the kinds of calls of a mixed load. etcd has no calls of the last two kinds.
var callKinds = []string{"put", "get", "lock", "txn on 2 shards", "put, etcd's port", "put, Consul's port"}

type call func(ctx context.Context, i int) error

// mixedLoad makes calls of all kinds to one shard. Transactions also write to a second shard.
type mixedLoad struct {
	leader   int // leads the first shard
	follower int // leads the second shard
	calls    []call
	targets  []target
}

func newMixedLoad(ctx context.Context, sys system) (l *mixedLoad, err error) {
	l = &mixedLoad{}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.close())
		}
	}()

	var key string // a key on the shard that serves etcd and Consul clients
	if k, ok := sys.(*kvd); ok {
		key, err = k.createBenchSpace(ctx)
		if err != nil {
			return l, err
		}
	}

	probes, err := waitForSpreadLeaders(ctx, sys)
	if err != nil {
		return l, err
	}
	first := probes[max(0, slices.IndexFunc(probes, func(p probe) bool { return p.key == key }))]
	second := probe{key: "second", leader: (first.leader + 1) % clusterSize}
	if i := slices.IndexFunc(probes, func(p probe) bool { return p.leader != first.leader }); i >= 0 {
		second = probes[i]
	}
	l.leader, l.follower = first.leader, second.leader

	t, err := sys.connectTarget(false)
	if err != nil {
		return l, err
	}
	l.targets = append(l.targets, t)

	value := make([]byte, valueSize)
	name := func(p probe, i int) string { return fmt.Sprintf("{%s}%d", p.key, i) }
	put := func(t target) call {
		return func(ctx context.Context, i int) error { return t.Put(ctx, name(first, i), value) }
	}
	get := func(ctx context.Context, i int) error {
		_, err := t.Get(ctx, name(first, i))
		return err
	}
	txn := func(ctx context.Context, i int) error {
		return t.PutAll(ctx, []string{name(first, i), name(second, i)}, value)
	}

	switch sys := sys.(type) {
	case *etcd:
		session, err := t.(bench.SessionOpener).Open(ctx)
		if err != nil {
			return l, err
		}
		lock := func(ctx context.Context, i int) error { return session.Lock(ctx, name(first, i), func() {}) }
		l.calls = []call{put(t), get, lock, txn}

	case *kvd:
		locks := t.(kvdTarget).KV
		lock := func(ctx context.Context, i int) error {
			grant, err := locks.AcquireLock(ctx, name(first, i), client.LockRequest{TTL: time.Minute})
			if err != nil {
				return err
			}
			return locks.ReleaseLock(ctx, name(first, i), grant.Token)
		}

		byEtcd, err := new(etcd).connect(1, sys.etcdAddrs)
		if err != nil {
			return l, err
		}
		l.targets = append(l.targets, byEtcd)
		byConsul := func(ctx context.Context, i int) error {
			return request(ctx, http.MethodPut, "http://"+sys.consulAddrs[i%clusterSize]+"/v1/kv/put")
		}
		l.calls = []call{put(t), get, lock, txn, put(byEtcd), byConsul}
	}
	return l, nil
}

func (l *mixedLoad) close() error {
	var errs []error
	for _, t := range l.targets {
		errs = append(errs, t.close())
	}
	return errors.Join(errs...)
}

// madeCall is a call that has returned.
type madeCall struct {
	begin   time.Time
	elapsed time.Duration
	err     error
}

// run makes calls, and injects a fault after healthyTime. The fault lasts for the time `during`. run returns the
// results of the calls that began after the fault.
func (l *mixedLoad) run(ctx context.Context, during time.Duration, inject func()) ([]callResult, error) {
	var (
		mu      sync.Mutex // guards made
		made    = make([][]madeCall, len(l.calls))
		running sync.WaitGroup
	)

	issuing, stop := context.WithCancel(ctx)
	running.Go(func() {
		tick := time.NewTicker(callPeriod / time.Duration(len(l.calls)))
		defer tick.Stop()
		for n := 0; ; n++ {
			select {
			case <-tick.C:
			case <-issuing.Done():
				return
			}

			kind, i := n%len(l.calls), n/len(l.calls)
			running.Go(func() {
				ctx, cancel := context.WithTimeout(ctx, callTimeout)
				defer cancel()
				begin := time.Now()
				err := l.calls[kind](ctx, i)
				mu.Lock()
				defer mu.Unlock()
				made[kind] = append(made[kind], madeCall{begin, time.Since(begin), err})
			})
		}
	})

	err := pause(ctx, healthyTime)
	fault := time.Now()
	if err == nil {
		inject()
		err = pause(ctx, during)
	}
	end := time.Now()
	stop()
	running.Wait()

	results := make([]callResult, len(l.calls))
	for kind := range results {
		if err == nil {
			results[kind], err = newCallResult(callKinds[kind], made[kind], fault, end)
		}
	}
	return results, err
}

// callResult has the results of the calls of one kind during a fault.
type callResult struct {
	// median is in milliseconds. A failed request counts as callTimeout.
	median        float64
	failed, total int
	longestGap    float64 // longest time without a success, in seconds
	err           error   // a sample of the failures
}

func (r callResult) String() string {
	return fmt.Sprintf("%s ms, %d/%d, %.1f s", formatNumber(r.median), r.failed, r.total, r.longestGap)
}

func newCallResult(kind string, made []madeCall, fault, end time.Time) (r callResult, err error) {
	successes := writer{key: kind}
	var elapsed []time.Duration
	for _, c := range made {
		if c.err == nil {
			successes.putTimes = append(successes.putTimes, c.begin.Add(c.elapsed))
		}
		if c.begin.Before(fault) {
			continue
		}
		if c.err != nil {
			c.elapsed, r.err = callTimeout, c.err
			r.failed++
		}
		elapsed = append(elapsed, c.elapsed)
	}

	slices.SortFunc(successes.putTimes, time.Time.Compare)
	gap, err := successes.longestGap(fault, end)
	r.median, _ = medianAndWorst(elapsed)
	r.total, r.longestGap = len(elapsed), gap.Seconds()
	return r, err
}

// medianResult combines the results of several runs for one kind of call, an index in callKinds. Times are medians, and
// numbers of calls are sums. ok is false if the system has no calls of this kind.
func medianResult(runs [][]callResult, kind int) (sum callResult, ok bool) {
	var medians, gaps []float64
	for _, run := range runs {
		if kind >= len(run) {
			return sum, false
		}
		r := run[kind]
		medians, gaps = append(medians, r.median), append(gaps, r.longestGap)
		sum.failed, sum.total = sum.failed+r.failed, sum.total+r.total
	}
	if len(runs) == 0 {
		return sum, false
	}
	sum.median, sum.longestGap = medianOf(medians), medianOf(gaps)
	return sum, true
}
