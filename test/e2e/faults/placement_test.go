package faults

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// steadyLoad repeats requests until it is stopped. None may fail.
type steadyLoad struct {
	t       *testing.T
	stopped atomic.Bool
	running sync.WaitGroup
}

// repeat starts a request every interval, or as soon as the previous one has ended.
func (l *steadyLoad) repeat(interval time.Duration, request func(ctx context.Context, n int) error) {
	l.running.Go(func() {
		tick := time.NewTicker(interval)
		defer tick.Stop()
		for n := 0; !l.stopped.Load(); n++ {
			ctx, cancel := context.WithTimeout(l.t.Context(), cluster.WaitTimeout)
			err := request(ctx, n)
			cancel()
			if err != nil {
				l.t.Error(err)
				return
			}
			<-tick.C
		}
	})
}

func (l *steadyLoad) stop() {
	l.stopped.Store(true)
	l.running.Wait()
}

// TestDefaultClusterSplits: a default cluster grows from three to six nodes under a load of reads, puts and transactions. It
// keeps its one shard at first, splits it once the leader has stayed busy, and keeps exact totals.
func TestDefaultClusterSplits(t *testing.T) {
	if testing.Short() {
		t.Skip("the leader has to be busy for five minutes")
	}
	t.Parallel()
	c := cluster.New(t, cluster.Options{Nodes: 6, Joiners: 3, DefaultShards: true})
	for i := range 3 {
		c.StartNode(i)
	}
	cl := c.Client()
	poll.Eventually(t, cluster.WaitTimeout, time.Second, func() error { return c.CheckReady(t.Context(), 0) })

	keys := make([]string, 2000)
	for i := range keys {
		keys[i] = fmt.Sprint("item/", i)
	}
	var pairs workload.HotPairs
	var puts atomic.Int64
	load := &steadyLoad{t: t}
	defer load.stop()
	load.repeat(100*time.Millisecond, func(ctx context.Context, _ int) error {
		_, err := cl.GetMany(ctx, keys)
		return err
	})
	load.repeat(50*time.Millisecond, func(ctx context.Context, n int) error {
		_, err := cl.Put(ctx, fmt.Sprint("order/", n), []byte("1 tea"))
		puts.Add(1)
		return err
	})
	load.repeat(50*time.Millisecond, func(ctx context.Context, n int) error { return pairs.Increment(ctx, cl, n%100) })

	for i := 3; i < 6; i++ {
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	if shards := len(readMap(t.Context(), t, cl).Shards); shards != 1 {
		t.Fatalf("got %d shards when the nodes have joined, want 1", shards)
	}

	began := time.Now()
	poll.Eventually(t, 6*cluster.WaitTimeout, 2*time.Second, func() error {
		m, err := cl.Admin().Members(t.Context())
		leadsNoData := func(n client.Member) bool { return n.Leads == n.MetaLeads }
		if err == nil && (len(check.PendingMoves(m)) > 0 || slices.ContainsFunc(m.Nodes, leadsNoData)) {
			return fmt.Errorf("not every node leads data: %+v", m)
		}
		return err
	})
	load.stop()
	t.Logf("%d shards after %v and %d puts", len(readMap(t.Context(), t, cl).Shards), time.Since(began).Round(time.Second), puts.Load())

	if err := pairs.Check(t.Context(), cl); err != nil {
		t.Error(err)
	}
	orders, err := cl.Count(t.Context(), client.Prefix("order/"))
	if err != nil || int64(orders.Count) != puts.Load() {
		t.Errorf("got %d orders and error %v, want %d", orders.Count, err, puts.Load())
	}
}

// TestRollWhileGathering: a cluster of the latest release rolls forward under contended transactions, back while slots are
// being gathered, and forward again. The old nodes finish the move, and the totals stay exact.
func TestRollWhileGathering(t *testing.T) {
	if testing.Short() {
		t.Skip("it builds the latest release, and restarts nine nodes")
	}
	t.Parallel()
	released := cluster.BuildLatest(t)
	c := cluster.New(t, cluster.Options{Shards: 4})
	for i := range 3 {
		c.Node(i).Program = released
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	roll := func(program string) {
		for i := range 3 {
			c.Stop(i)
			c.Node(i).Program = program
			c.StartNode(i)
			c.WaitHealthy(cluster.WaitTimeout)
		}
	}
	cl := c.Client()
	setPaused := func(paused bool) {
		if _, _, err := cl.Admin().SetPolicy(t.Context(), client.PolicyChange{Paused: &paused}, false); err != nil {
			t.Fatal(err)
		}
	}

	var pairs workload.HotPairs
	var pair atomic.Int64
	isApart := func() bool { return workload.PairIsApart(readMap(t.Context(), t, cl), int(pair.Load())) }
	nextPair := func() { pair.Store(int64(workload.NextPairApart(readMap(t.Context(), t, cl), int(pair.Load())))) }
	awaitGathered := func() {
		poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
			if isApart() {
				return errors.New("the hot counters are on two shards")
			}
			return nil
		})
	}
	nextPair()
	load := &steadyLoad{t: t}
	defer load.stop()
	for range 32 {
		load.repeat(50*time.Millisecond, func(ctx context.Context, _ int) error { return pairs.Increment(ctx, cl, int(pair.Load())) })
	}

	roll("")
	awaitGathered()

	// A move of one slot is short, so a pause holds it. If the pause comes too late, the next pair gets a try.
	isGathering := func() bool {
		m, err := cl.Admin().Members(t.Context())
		return err == nil && slices.ContainsFunc(m.Open, func(move client.Move) bool { return move.Cause != "" && move.Doing != "waits" })
	}
	poll.Eventually(t, cluster.WaitTimeout, time.Millisecond, func() error {
		if !isApart() {
			nextPair()
		}
		if !isGathering() {
			return errors.New("no slot is being gathered")
		}
		setPaused(true)
		time.Sleep(3 * time.Second)
		if !isApart() {
			setPaused(false)
			return errors.New("the move has ended before the pause")
		}
		return nil
	})
	roll(released)
	setPaused(false)
	awaitGathered()

	nextPair()
	roll("")
	awaitGathered()
	load.stop()
	if err := errors.Join(pairs.Check(t.Context(), cl), check.Replicas(t.Context(), cl)); err != nil {
		t.Error(err)
	}
}
