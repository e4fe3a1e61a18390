package sim

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// TestInquiryOvertakesResolve: a committed transaction of slot 0 is applied in full, even if the participant learns the
// coordinator's floor before the decision.
func TestInquiryOvertakesResolve(t *testing.T) {
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepSendDecision {
			time.Sleep(time.Second)
		}
	}
	withSettledCluster(t, Config{OnTxnStep: delayDecision}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		first, second := "{0}", tagOnShard(m, 3-m.Owners[0])
		for i := 1; slot.Of([]byte(first)) != 0; i++ {
			first = fmt.Sprintf("{%d}", i)
		}

		var keys []string
		for i := range 2 {
			a, b := fmt.Sprint(first, i), fmt.Sprint(second, i)
			_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpPut(a, nil), client.OpPut(b, nil)}})
			noError(t, err)
			keys = append(keys, a, b)
			time.Sleep(250 * time.Millisecond)
		}

		time.Sleep(5 * time.Second)
		for _, key := range keys {
			if _, err := cl.Get(t.Context(), key); err != nil {
				t.Errorf("got %v, want the acknowledged key", err)
			}
		}
	})
}

// TestTaggedRangeDuringHandover: a transaction sees and deletes the keys of a tagged range while its slot is handed over,
// whether the handover succeeds or a fault aborts it.
func TestTaggedRangeDuringHandover(t *testing.T) {
	for _, fault := range []string{"none", "crash", "partition", "slow disks"} {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testTaggedRangeDuringHandover(t, fault) })
		})
	}
}

func testTaggedRangeDuringHandover(t *testing.T, fault string) {
	givenUp := make(chan struct{})
	var first sync.Once
	c, cl, _ := startWithClient(t, Config{Shards: 1, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepPrepared {
			first.Do(func() { close(givenUp) })
		}
	}})
	defer c.Close()
	const n = 80
	prefix := func(i int) string { return fmt.Sprintf("{user%d}/", i) }
	for i := range n {
		put(t, cl, prefix(i)+"item", "x")
	}

	added, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Add: 1}, false)
	noError(t, err)
	select {
	case <-givenUp:
	case <-time.After(time.Minute):
		t.Fatal("no slots moved")
	}

	destination, repair := c.leaderOfShard(int(added[0])), func() {}
	switch fault {
	case "crash":
		c.Crash(destination)
		repair = func() { c.StartNode(destination) }
	case "partition":
		c.Net.Partition([]string{destination}, c.NamesExcept(destination))
		repair = c.Net.Heal
	case "slow disks":
		c.setSyncDelays(1200 * time.Millisecond)
		repair = func() { c.setSyncDelays(0) }
	}

	var results [n]client.TxnResult
	var writers sync.WaitGroup
	for i := range n {
		txn := client.Txn{Then: []client.Op{client.OpPut(fmt.Sprint("closed/", i), nil)}}
		if i%2 == 0 {
			txn.Then = append(txn.Then, client.OpDeleteRange(client.Prefix(prefix(i))))
		} else { // only if the prefix is empty, which it never is
			txn.If = []client.Compare{client.IfNoneNewer(1, client.Prefix(prefix(i))).Exactly(0)}
		}
		writers.Go(func() {
			var err error
			results[i], err = cl.Txn(timeoutContext(t, time.Minute), txn)
			if err != nil {
				t.Error(err)
			}
		})
	}

	time.Sleep(5 * time.Second)
	repair()
	writers.Wait()
	time.Sleep(10 * time.Second)

	for i, res := range results {
		deletes := i%2 == 0
		if res.Succeeded != deletes {
			t.Errorf("transaction %d: got Succeeded %v, want %v", i, res.Succeeded, deletes)
		}
		keys, err := listKeys(t.Context(), cl, prefix(i))
		noError(t, err)
		if deletes && len(keys) > 0 {
			t.Errorf("got %q after an acknowledged range delete, want no keys", keys)
		}
	}
}
