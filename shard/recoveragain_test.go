package shard

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func (c *cluster) inspect(nodes ...string) (inspections []*kvdpb.Inspection) {
	for _, name := range nodes {
		inspections = append(inspections, c.nodes[name].Inspect(nil))
	}
	return inspections
}

// startAndLose starts a cluster, writes "kept" to shard 1, and loses nodes for good.
func (c *cluster) startAndLose(lost ...string) {
	c.t.Helper()
	c.start()
	c.awaitReady()
	c.put(1, c.keyInShard(1, 0), []byte("kept"))
	time.Sleep(time.Second)
	for _, name := range lost {
		c.crash(name)
	}
	time.Sleep(10 * time.Second)
}

// TestRecoveryOfLateSurvivor: the survivor was down while the others went on. Clients that have seen later writes,
// which are now lost, get the error that the history is gone. No revision is assigned twice.
func TestRecoveryOfLateSurvivor(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.startAndLose("n3")
		time.Sleep(10 * time.Minute)
		seen := c.put(1, c.keyInShard(1, 1), []byte("lost")).Revision
		c.crash("n1")
		c.crash("n2")
		time.Sleep(10 * time.Second)
		c.start("n3")
		c.recoverWith("n3")
		if kept := c.leader(1).Store().State().CompactedRevision; kept <= seen {
			t.Errorf("a watch that has seen revision %d goes on, and its write is lost: history is kept since %d", seen, kept)
		}
		if next := c.put(1, c.keyInShard(1, 0), []byte("new")).Revision; next <= seen {
			t.Errorf("revision %d is given after %d", next, seen)
		}
	})
}

// TestRecoveryByTwoPlans: the second plan is based on inspections from before the first recovery, and is rejected.
func TestRecoveryByTwoPlans(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.startAndLose("n2", "n3")
		before := c.inspect("n1")
		firstPlan, err := PlanRecovery(before, time.Now())
		time.Sleep(time.Second)
		secondPlan, err2 := PlanRecovery(c.inspect("n1"), time.Now())
		if err := errors.Join(err, err2); err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := c.nodes["n1"].Recover(ctx, firstPlan, before); err != nil {
			t.Fatal(err)
		}
		if err := c.nodes["n1"].Recover(ctx, secondPlan, before); !errors.Is(err, ErrRejected) {
			t.Errorf("a second plan: %v", err)
		}

		time.Sleep(10 * time.Second)
		if got := c.get(1, c.keyInShard(1, 0)); got != "kept" || !c.leader(MetaShard).IsLeader() {
			t.Errorf("n1 reads %q", got)
		}
	})
}

// TestRecoveryLosesItsNode: the surviving node of the meta shard fails immediately. The other survivor still has its data,
// but there is no plan without the cluster map. When the first one is back, the recovery continues.
func TestRecoveryLosesItsNode(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.startAndLose("n3", "n4", "n5")
		plan, err := PlanRecovery(c.inspect("n1", "n2"), time.Now())
		if err != nil {
			t.Fatal(err)
		}

		first := plan.Shards[0].Node
		other := map[string]string{"n1": "n2", "n2": "n1"}[first]
		done := make(chan struct{})
		n := c.nodes[first]
		go func() {
			defer close(done)
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			_ = n.Recover(ctx, plan, c.inspect("n1", "n2"))
		}()
		poll.Eventually(t, time.Minute, time.Millisecond, poll.True("a new generation", func() bool { return c.nodes[other].Map().Generation != 0 }))
		c.crash(first)
		<-done

		time.Sleep(20 * time.Second)
		for _, shard := range []uint32{1, 2} {
			if r, ok := c.nodes[other].Replica(shard); !ok || r.Inspect(nil).LastIndex == 0 {
				t.Errorf("%s has given up its data of shard %d", other, shard)
			}
		}
		if plan, err := PlanRecovery(c.inspect(other), time.Now()); !errors.Is(err, ErrRejected) {
			t.Errorf("without the cluster map, the plan is %v, %v", plan, err)
		}

		c.start(first)
		if got := c.get(1, c.keyInShard(1, 0)); got != "kept" {
			t.Errorf("at last %q is read", got)
		}
	})
}
