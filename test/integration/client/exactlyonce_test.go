package client_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// These constants set the size of TestExactlyOnce.
const (
	counterCount     = 5
	clientCount      = 3
	workersPerClient = 4 // goroutines of each client
	faultDuration    = 20 * time.Second
)

// outcomes counts the outcomes that the workers learned about their writes.
type outcomes struct {
	t        *testing.T
	counters [counterCount]atomic.Int64 // executed increments
	writes   atomic.Int64               // writes to counters. Each value has the number of its write
	verdicts sync.Map                   // outcome as text, by number of the write
	expired  atomic.Int64               // writes whose outcome the cluster had already deleted

	acked, rejected, notExecuted, settled, void atomic.Int64
}

// TestExactlyOnce: clients increment counters by compare-and-set, and overwrite keys without conditions. Meanwhile
// messages are lost, delayed and duplicated, connections break, leaders change and wall clocks jump. In the end, each
// counter equals the number of increments that were executed according to the clients, and its key has as many
// versions.
func TestExactlyOnce(t *testing.T) {
	seed := seeded.Seed(t)
	for _, unary := range []bool{false, true} {
		t.Run(fmt.Sprintf("unary=%v", unary), func(t *testing.T) {
			runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
				testExactlyOnce(t, c, seed, unary)
			})
		})
	}
}

func testExactlyOnce(t *testing.T, c *sim.Cluster, seed uint64, unary bool) {
	c.Net.SetDefaultLatency(time.Millisecond)
	p := startProxies(t, c, seed)
	defer p.close()
	p.setFaults(faultCounts{loseRequest: 20, loseReply: 40, delay: 40, duplicate: 150, cutStream: 20})

	results := &outcomes{t: t}
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	for i := range clientCount {
		cl, done := p.connect(t, fmt.Sprintf("app%d", i), client.Config{Unary: unary, AttemptTimeout: 500 * time.Millisecond})
		defer done()
		for j := range workersPerClient {
			rng := rand.New(rand.NewPCG(seed, uint64(100+i*workersPerClient+j)))
			workers.Go(func() { results.increment(ctx, cl, rng) })
		}
		rng := rand.New(rand.NewPCG(seed, uint64(200+i)))
		workers.Go(func() { results.overwrite(ctx, cl, rng, fmt.Sprintf("own%d", i)) })
	}

	injectRandomFaults(t, c, rand.New(rand.NewPCG(seed, 2)), faultDuration)
	stop()
	workers.Wait()
	p.setFaults(faultCounts{})
	time.Sleep(maxDuplicateDelay) // until the last duplicates have arrived

	cl, done := connect(t, c, client.Config{})
	defer done()
	for i := range counterCount {
		want := results.counters[i].Load()
		kv, err := cl.Get(timeoutContext(t, time.Minute), counterKey(i))
		if err != nil && (want > 0 || !errors.Is(err, client.ErrNotFound)) {
			t.Fatal(err)
		}
		if got := parseCount(kv.Value); got != want || int64(kv.Version) != want {
			t.Errorf("%s is %d after %d writes, but the client counted %d", counterKey(i), got, kv.Version, want)
			results.logUnexpected(t, cl, kv)
		}
	}

	if n := results.expired.Load(); n > 0 {
		t.Errorf("%d writes expired within %s", n, faultDuration)
	}
	t.Logf("%d acknowledged, %d rejected, %d not executed, %d settled, %d of them void; injected faults: %+v",
		results.acked.Load(), results.rejected.Load(), results.notExecuted.Load(), results.settled.Load(), results.void.Load(), p.injectedFaults())
	if results.acked.Load() < 200 || results.settled.Load() == 0 {
		t.Error("too few writes for a meaningful result")
	}
}

func counterKey(i int) string { return "counter" + strconv.Itoa(i) }

// counterValue returns the value of a counter: its count, and the number of the write.
func counterValue(n, write int64) []byte { return fmt.Appendf(nil, "%d by %d", n, write) }

// parseCount returns the count in a counter's value, or 0 if there is no value.
func parseCount(value []byte) (n int64) {
	_, _ = fmt.Sscanf(string(value), "%d", &n)
	return n
}

// logUnexpected walks back through the history of a counter, and logs the writes that are in it although their workers
// do not count them as executed.
func (o *outcomes) logUnexpected(t *testing.T, cl *client.Client, kv client.KeyValue) {
	for {
		var n, write int64
		_, _ = fmt.Sscanf(string(kv.Value), "%d by %d", &n, &write)
		if verdict, _ := o.verdicts.Load(write); verdict != "executed" {
			t.Logf("%s: write %d at revision %d set it to %d, but its outcome was %v", kv.Key, write, kv.ModRevision, n, verdict)
		}
		if kv.Version == 1 {
			return
		}
		var err error
		kv, err = cl.Get(timeoutContext(t, time.Minute), kv.Key, client.AtRevision(kv.ModRevision-1))
		if err != nil {
			t.Fatal(err)
		}
	}
}

// sleepRandom sleeps for a random time of less than `most`, or until ctx ends.
func sleepRandom(ctx context.Context, rng *rand.Rand, most time.Duration) {
	timer := time.NewTimer(time.Duration(rng.Int64N(int64(most))))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// increment increments random counters until ctx ends.
func (o *outcomes) increment(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	for ctx.Err() == nil {
		sleepRandom(ctx, rng, 200*time.Millisecond)
		i := rng.IntN(counterCount)
		kv, err := cl.Get(ctx, counterKey(i))
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			continue
		}
		write := o.writes.Add(1)
		value := counterValue(parseCount(kv.Value)+1, write)
		if o.runWrite(rng, write, func(ctx context.Context) error {
			_, err := cl.Put(ctx, counterKey(i), value, client.IfRevision(kv.ModRevision))
			return err
		}) {
			o.counters[i].Add(1)
		}
	}
}

// overwrite writes a key that no other worker uses, until ctx ends.
func (o *outcomes) overwrite(ctx context.Context, cl *client.Client, rng *rand.Rand, key string) {
	var n, last int64
	for ctx.Err() == nil {
		sleepRandom(ctx, rng, 200*time.Millisecond)
		last++
		value := []byte(strconv.FormatInt(last, 10))
		if !o.runWrite(rng, 0, func(ctx context.Context) error {
			_, err := cl.Put(ctx, key, value)
			return err
		}) {
			continue
		}
		n++

		// An older write that arrives late must not take effect.
		kv, err := cl.Get(ctx, key)
		if err == nil && (string(kv.Value) != string(value) || int64(kv.Version) != n) {
			o.t.Errorf("%s is %s after %d writes, want %s after %d", key, kv.Value, kv.Version, value, n)
			return
		}
	}
}

// runWrite runs one write with a random deadline, and reports whether it was executed. If the outcome is unknown, runWrite
// queries the cluster for it (see settle). number identifies a write to a counter, and is 0 for others.
func (o *outcomes) runWrite(rng *rand.Rand, number int64, write func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(o.t.Context(), time.Duration(rng.Int64N(int64(4*time.Second))))
	err := write(ctx)
	cancel()

	verdict := "executed"
	var unknown *client.OutcomeUnknownError
	switch {
	case err == nil:
		o.acked.Add(1)
	case errors.Is(err, client.ErrConditionFailed):
		o.rejected.Add(1)
		verdict = err.Error()
	case errors.As(err, &unknown):
		verdict = o.settle(unknown)
	default:
		o.notExecuted.Add(1)
		if !errors.Is(err, context.DeadlineExceeded) {
			o.t.Errorf("write: %v", err)
		}
		verdict = err.Error()
	}

	o.verdicts.Store(number, verdict)
	return verdict == "executed"
}

func (o *outcomes) settle(unknown *client.OutcomeUnknownError) (verdict string) {
	for {
		ctx, cancel := context.WithTimeout(o.t.Context(), time.Minute)
		settled, err := unknown.Settle(ctx)
		cancel()

		switch {
		case err == nil:
			o.settled.Add(1)
			switch {
			case !settled.Executed:
				o.void.Add(1)
				return "settled: void"
			case settled.Err != nil:
				return "settled: " + settled.Err.Error()
			}
			return "executed"
		case errors.Is(err, client.ErrRequestExpired):
			o.expired.Add(1)
			return "settle: " + err.Error()
		case !errors.Is(err, client.ErrUnavailable):
			o.t.Errorf("settle: %v", err)
			return "settle: " + err.Error()
		}
	}
}

// injectRandomFaults injects one fault after another for the given time. Then it repairs the cluster.
func injectRandomFaults(t *testing.T, c *sim.Cluster, rng *rand.Rand, duration time.Duration) {
	names := c.Names()
	jumped := ""
	var skew time.Duration
	for start := time.Now(); time.Since(start) < duration; {
		victim := names[rng.IntN(len(names))]
		pause := func() { time.Sleep(300*time.Millisecond + time.Duration(rng.Int64N(int64(2500*time.Millisecond)))) }
		switch fault := rng.IntN(7); fault {
		case 0: // the node cannot reach its peers, but clients reach it
			c.Net.Partition([]string{victim}, allExcept(names, victim))
			pause()
			c.Net.Heal()

		case 1: // its responses do not arrive, and then its connections break
			c.Net.Block(victim, proxyOf(victim))
			pause()
			c.Net.ResetConns(victim, proxyOf(victim))
			c.Net.Heal()

		case 2: // requests are delayed, and arrive in a burst
			c.Net.Block(proxyOf(victim), victim)
			pause()
			c.Net.Heal()

		case 3: // connections break
			for _, peer := range allExcept(names, victim) {
				c.Net.ResetConns(victim, peer)
			}
			for i := range clientCount {
				c.Net.ResetConns(fmt.Sprintf("app%d", i), proxyOf(victim))
			}

		case 4: // the node is stopped gracefully
			c.StopNode(victim)
			pause()
			c.StartNode(victim)

		case 5: // the node disappears without closing its connections, and starts again
			c.Net.Crash(victim)
			c.StopNode(victim)
			pause()
			c.StartNode(victim)

		case 6: // its wall clock jumps by up to two hours in either direction
			if jumped != "" {
				c.JumpClock(jumped, -skew)
			}
			jumped, skew = victim, time.Duration(rng.Int64N(int64(4*time.Hour)))-2*time.Hour
			c.JumpClock(jumped, skew)
		}
		pause()
	}

	c.Net.Heal()
	c.WaitReady(time.Minute, names...)
}

// allExcept returns the names without one of them.
func allExcept(names []string, name string) []string {
	var out []string
	for _, n := range names {
		if n != name {
			out = append(out, n)
		}
	}
	return out
}
