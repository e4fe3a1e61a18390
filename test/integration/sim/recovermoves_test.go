package sim

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestRecoverWhileSlotsMove adds a shard, partitions one of its replicas while it gets slots, and then loses the other
// two forever. Recovery must lose no key at any step of the move, because the old owner of the slots still has all
// keys.
func TestRecoverWhileSlotsMove(t *testing.T) {
	const mapUpdated = "map updated" // the cluster map has the new owner of the slots
	for _, step := range []string{string(replica.StepCopied), twophase.StepPrepared, twophase.StepDecided, twophase.StepResolved, mapUpdated} {
		t.Run(step, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { recoverWhileSlotsMove(t, step, step == mapUpdated) })
		})
	}
}

func recoverWhileSlotsMove(t *testing.T, step string, mapUpdated bool) {
	const keys, newShard, replicaCount = 300, 3, 3 // newShard is the id of the new shard
	var armed atomic.Bool
	copied := make(chan struct{}, 1)
	reached := make(chan struct{}, 1)
	cutOff := make(chan struct{})
	c := Start(t, Config{
		Nodes:     5,
		Latency:   time.Millisecond,
		PrintLogs: testing.Verbose(),
		OnTxnStep: func(_ string, now shard.TxnStep) {
			if !armed.Load() {
				return
			}
			notify := func(to chan struct{}) {
				select {
				case to <- struct{}{}:
				default:
				}
			}
			if now == replica.StepCopied { // wait until one replica is partitioned
				notify(copied)
				<-cutOff
			}
			if string(now) == step {
				notify(reached)
			}
		},
	})
	defer c.Close()
	c.WaitReady(recoverTimeout, c.Names()...)

	cl := c.Connect("app", client.Config{})
	for i := range keys {
		if _, err := cl.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("key", i), fmt.Append(nil, i)); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(quietTime) // let all replicas apply the writes

	armed.Store(true)
	if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 1}, false); err != nil {
		t.Fatal(err)
	}
	<-copied
	m := awaitMap(t, cl, func(m *client.Map) bool {
		return len(m.Shards) == newShard && len(m.Shards[newShard-1].Replicas) == replicaCount
	})

	replicas := m.Shards[newShard-1].Replicas
	cut := replicas[slices.IndexFunc(replicas, func(name string) bool { return c.Metric(name, "kvd_shard_leader", fmt.Sprint(newShard)) == 0 })]
	c.Net.Partition([]string{cut}, c.NamesExcept(cut))
	close(cutOff)
	if mapUpdated {
		awaitMap(t, cl, func(m *client.Map) bool { return m.Shards[newShard-1].Slots > 0 })
	} else {
		<-reached
	}

	var lost []string
	for _, name := range replicas {
		if name != cut {
			lost = append(lost, name)
			faultCrash.inject(c, name, nil)
		}
	}
	for _, name := range lost {
		c.Crash(name)
		delete(c.peers, name)
	}
	c.Net.Heal()
	time.Sleep(quietTime)

	operator := c.Connect("recoverer", client.Config{})
	plan, err := operator.Admin().PlanRecovery(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	if err := operator.Admin().Recover(timeoutContext(t, recoverTimeout), plan); err != nil {
		t.Fatal(err)
	}

	for i := range keys {
		if kv, err := operator.Get(timeoutContext(t, recoverTimeout), fmt.Sprint("key", i)); err != nil || string(kv.Value) != fmt.Sprint(i) {
			t.Fatalf("after a recovery with the plan %+v, key%d is %q, %v", plan, i, kv.Value, err)
		}
	}
	if n, err := operator.Count(timeoutContext(t, recoverTimeout), client.Prefix("key")); err != nil || n.Count != keys {
		t.Errorf("%+v keys are left, %v", n, err)
	}

	for i := range keys {
		if _, err := cl.Put(timeoutContext(t, recoverTimeout), fmt.Sprint("key", i), nil); err != nil {
			t.Fatalf("after the recovery: %v", err)
		}
	}
	if err := check.AwaitNoMoves(timeoutContext(t, 2*moveTimeout), operator); err != nil {
		t.Error(err)
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), operator); err != nil {
		t.Error(err)
	}
}

// awaitMap waits until the cluster map satisfies a condition.
func awaitMap(t *testing.T, cl *client.Client, condition func(*client.Map) bool) *client.Map {
	t.Helper()
	for ctx := timeoutContext(t, recoverTimeout); ; time.Sleep(time.Millisecond) {
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if condition(m) {
			return m
		}
	}
}
