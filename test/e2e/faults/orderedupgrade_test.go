package faults

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// orderingRelease is 1.2.0, the only release that orders the writes to hot keys.
const orderingRelease = "7ec8baed"

// TestUpgradeWithOrderedIntents upgrades a cluster node by node while clients write two hot keys. The last old node is their
// coordinator, and is killed before a decision, so new nodes inherit its ordered intents. No write may fail, be lost or be repeated.
func TestUpgradeWithOrderedIntents(t *testing.T) {
	parallelIfShort(t)
	c := cluster.New(t, cluster.Options{Faults: new(cluster.Faults)})
	released := cluster.BuildRelease(t, orderingRelease)
	ctx, cancel := context.WithTimeout(t.Context(), 2*cluster.WaitTimeout)
	defer cancel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for i := range 3 {
		c.Node(i).Program = released
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	cl := c.Client()
	keys, err := check.AwaitMatchingLeaders(ctx, cl, 2)
	must(err)
	stop := startHotWriters(ctx, t, c, keys)
	defer stop()

	upgrade := func(node int) {
		c.Stop(node)
		c.Node(node).Program = ""
		c.StartNode(node)
		c.WaitHealthy(cluster.WaitTimeout)
	}
	awaitRise := func(series string, nodes ...int) {
		before := sumSeries(ctx, t, c, series, nodes...)
		poll.Eventually(t, cluster.WaitTimeout, 20*time.Millisecond, poll.True("a rise of "+series, func() bool {
			return sumSeries(ctx, t, c, series, nodes...) > before
		}))
	}
	const ordered = `kvd_txn_prepares_total{shard="1",via="ordered"}`
	awaitRise(ordered, 0, 1, 2)
	upgrade(2)
	upgrade(1)

	// Shard 1 is the only anchor, so it has intents only of ordered transactions.
	for sumSeries(ctx, t, c, `kvd_txn_settled_total{outcome="aborted",shard="1"}`, 1, 2) == 0 {
		awaitRise(ordered, 0)
		must(c.PauseAtStep(ctx, 0, twophase.StepDecide))
		poll.Eventually(t, cluster.WaitTimeout, 20*time.Millisecond, poll.True("the pause", func() bool {
			paused, err := c.IsPaused(0)
			return paused && err == nil
		}))
		c.Kill(0)
		awaitRise(`kvd_txn_attempts_total{outcome="executed",shard="1"}`, 1, 2)
		c.StartNode(0)
		c.WaitHealthy(cluster.WaitTimeout)
	}

	upgrade(0)
	poll.Eventually(t, cluster.WaitTimeout, time.Second, func() error {
		_, err := cl.Admin().FinishUpgrade(ctx)
		return err
	})
	awaitRise(`kvd_txn_turns_total{shard="1"}`, 0, 1, 2)

	writes := stop()
	first, firstErr := cl.Get(ctx, keys[0])
	second, secondErr := cl.Get(ctx, keys[1])
	must(errors.Join(firstErr, secondErr, check.AwaitNoTxns(ctx, cl), check.Replicas(ctx, cl)))
	if first.Version != writes || second.Version != writes {
		t.Errorf("got versions %d and %d, want %d", first.Version, second.Version, writes)
	}
	if first.ModRevision != second.ModRevision || string(first.Value) != string(second.Value) {
		t.Errorf("got %+v and %+v, want the writes of one transaction", first, second)
	}
}

// startHotWriters makes several clients put both keys without a pause. stop returns the number of their transactions.
func startHotWriters(ctx context.Context, t *testing.T, c *cluster.Cluster, keys []string) (stop func() uint64) {
	var writers sync.WaitGroup
	var writes atomic.Uint64
	var stopped atomic.Bool
	for range 4 {
		cl := c.Client()
		writers.Go(func() {
			for !stopped.Load() {
				value := fmt.Append(nil, writes.Add(1))
				if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(keys[0], value), client.OpPut(keys[1], value)}}); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	return func() uint64 {
		stopped.Store(true)
		writers.Wait()
		return writes.Load()
	}
}

// sumSeries adds up a series, which need not exist yet, on some nodes.
func sumSeries(ctx context.Context, t *testing.T, c *cluster.Cluster, series string, nodes ...int) (sum float64) {
	t.Helper()
	line := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(series) + ` (\S+)$`)
	for _, node := range nodes {
		text, err := c.Metrics(ctx, node)
		if err != nil {
			t.Fatal(err)
		}
		if match := line.FindStringSubmatch(text); match != nil {
			value, _ := strconv.ParseFloat(match[1], 64)
			sum += value
		}
	}
	return sum
}
