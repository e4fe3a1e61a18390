package sim

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/operator"
)

// TestMembersComeAndGo makes a node join, lose its disk, be removed, restart with its old disk, return to the
// cluster, be removed again, and come back empty. After each step, each node must have the right replicas, and no key
// may be lost.
func TestMembersComeAndGo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 4, Joiners: 1, Shards: 4, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1", "n2", "n3")
		cl := c.Connect("app", client.Config{})
		put(t, cl, "key", "value")

		checkMembers := func(step string, nodes ...string) {
			t.Helper()
			start := time.Now()
			if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, nodes); err != nil {
				t.Fatalf("%s: %v", step, err)
			}
			c.WaitReady(recoverTimeout, nodes...)
			if kv, err := cl.Get(timeoutContext(t, recoverTimeout), "key"); err != nil || string(kv.Value) != "value" {
				t.Fatalf("%s: the key is %v, %v", step, kv, err)
			}
			if err := check.Replicas(timeoutContext(t, recoverTimeout), cl); err != nil {
				t.Fatalf("%s: %v", step, err)
			}
			t.Logf("%s: %v", step, time.Since(start))
		}
		remove := func() {
			t.Helper()
			if _, err := cl.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeDecommissioned, false, "n4"); err != nil {
				t.Fatal(err)
			}
		}

		c.StartNode("n4")
		checkMembers("n4 has joined", c.Names()...)

		if err := c.crashAndWipe("n4"); err != nil {
			t.Fatal(err)
		}
		c.StartNode("n4")
		checkMembers("n4 has its replicas back", c.Names()...)

		remove()
		checkMembers("n4 has left", c.NamesExcept("n4")...)
		c.StopNode("n4")
		c.StartNode("n4")
		time.Sleep(quietTime)
		if err := c.nodes["n4"].Ready(); err == nil || !strings.Contains(err.Error(), "removed") {
			t.Fatalf("n4 was removed, but after its restart it reports: %v", err)
		}

		if _, err := cl.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeActive, false, "n4"); err != nil {
			t.Fatal(err)
		}
		checkMembers("n4 was taken back", c.Names()...)

		remove()
		checkMembers("n4 has left again", c.NamesExcept("n4")...)

		if err := c.crashAndWipe("n4"); err != nil {
			t.Fatal(err)
		}
		c.StartNode("n4")
		checkMembers("n4 has come back empty", c.Names()...)
	})
}

// TestJoinWithoutFounders removes one of the three nodes that have bootstrapped a cluster, and then restarts the other
// two with empty disks at the same time. They must find the cluster by the nodes that have joined since.
func TestJoinWithoutFounders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 6, Joiners: 3, Shards: 4, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1", "n2", "n3")
		if err := c.ensureOperator().SetHealAfter(timeoutContext(t, recoverTimeout)); err != nil {
			t.Fatal(err)
		}

		for _, name := range []string{"n4", "n5", "n6"} {
			c.StartNode(name)
		}
		cl := c.clients["operator"]
		if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, c.Names()); err != nil {
			t.Fatal(err)
		}

		if err := c.killForever("n1"); err != nil {
			t.Fatal(err)
		}
		if err := c.ensureOperator().RemoveDead(timeoutContext(t, moveTimeout)); err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeDecommissioned, false, "n2", "n3"); err != nil {
			t.Fatal(err)
		}
		if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, []string{"n4", "n5", "n6"}); err != nil {
			t.Fatal(err)
		}

		for _, name := range []string{"n2", "n3"} {
			if err := c.crashAndWipe(name); err != nil {
				t.Fatal(err)
			}
		}
		c.StartNode("n2")
		c.StartNode("n3")
		if err := c.awaitMembers(timeoutContext(t, moveTimeout), cl, c.Names()); err != nil {
			t.Error(err)
		}
		c.WaitReady(recoverTimeout, c.Names()...)
	})
}

// TestDeadNode kills two of five nodes forever, one after the other. The cluster must soon have three replicas of
// each shard again, without an operator.
func TestDeadNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 5, Shards: 5, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		if err := c.ensureOperator().SetHealAfter(timeoutContext(t, recoverTimeout)); err != nil {
			t.Fatal(err)
		}

		for _, name := range []string{"n2", "n5"} {
			if err := c.killForever(name); err != nil {
				t.Fatal(err)
			}
			died := time.Now()
			if err := c.ensureOperator().AwaitHealed(timeoutContext(t, recoverTimeout)); err != nil {
				t.Fatal(err)
			}
			t.Logf("%s was replaced after %v", name, time.Since(died))
		}

		err := errors.Join(c.ensureOperator().RemoveDead(timeoutContext(t, recoverTimeout)),
			c.awaitMembers(timeoutContext(t, moveTimeout), c.clients["operator"], c.Names()))
		if err != nil {
			t.Error(err)
		}
	})
}

// TestPartitionedPlanner cuts the leader of the meta shard, which makes the plans, off from two healthy nodes. The other
// nodes can still reach them, so they must keep their replicas, however long that lasts.
func TestPartitionedPlanner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// A planner that takes a healthy replica for dead begins and undoes its replacement again and again. Without
		// latency, that takes no virtual time, and the test would never wake up to see it.
		c := Start(t, Config{Nodes: 5, Shards: 5, Latency: time.Millisecond, PrintLogs: testing.Verbose()})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		if err := c.ensureOperator().SetHealAfter(timeoutContext(t, recoverTimeout)); err != nil {
			t.Fatal(err)
		}
		cl := c.Connect("app", client.Config{})
		time.Sleep(quietTime) // leaderships move to the preferred nodes

		// A replacement can begin and end between two checks, so compare the result instead of looking for open moves.
		placement := func() map[uint32][]string {
			m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
			if err != nil {
				t.Fatal(err)
			}
			nodes := make(map[uint32][]string)
			for _, s := range m.Shards {
				nodes[s.ID] = slices.Sorted(slices.Values(slices.Concat(s.Replicas, s.Copies)))
			}
			return nodes
		}

		before := placement()
		planner := slices.Index(c.Names(), c.leaderOfShard(0))
		// A replacement that was undone leaves the placement as it was, but has used a replica number.
		lastReplica := func() uint64 { return c.Node(c.Names()[planner]).Map().LastReplica }
		lastBefore := lastReplica()

		for i := 1; i < 5; i++ {
			c.Net.Heal()
			time.Sleep(quietTime)
			name := c.Names()[planner]
			first := c.Names()[(planner+i)%5]
			second := c.Names()[(planner+i%4+1)%5]
			c.Net.Partition([]string{name}, []string{first, second})
			for range 3 * operator.HealAfter / time.Second {
				time.Sleep(time.Second)
				if now := placement(); !maps.EqualFunc(now, before, slices.Equal) {
					t.Fatalf("%s cannot reach %s and %s, and has a replica replaced: %v, before %v", name, first, second, now, before)
				}
				if added := lastReplica() - lastBefore; added > 0 {
					t.Fatalf("%s cannot reach %s and %s, and has a replica replaced briefly: %d were added", name, first, second, added)
				}
			}
		}
	})
}
