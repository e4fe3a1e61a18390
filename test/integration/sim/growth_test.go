package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestClusterGrowsByItself starts nine more nodes for a cluster of three with several shards. No request may
// fail, and puts, ranges and watches may not pause for more than a second. In the end each node leads data, and none
// leads more than 1.3 times its share of the keys, all of which are equally busy.
func TestClusterGrowsByItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxPause, maxImbalance, keys = time.Second, 1.3, 6000
		nodes := unlessShort(12, 6)
		c := Start(t, Config{Nodes: nodes, Joiners: nodes - 3, Shards: 4, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1", "n2", "n3")
		cl := c.Connect("app", client.Config{})
		if _, _, err := cl.Admin().SetPolicy(timeoutContext(t, recoverTimeout), client.PolicyChange{AutoShards: new(true)}, false); err != nil {
			t.Fatal(err)
		}
		key := func(n int) string { return fmt.Sprint("key/", n%keys) }
		ctx, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		defer clients.Wait()
		defer stop()

		var mu sync.Mutex
		longest := map[string]time.Duration{}
		record := func(kind string, d time.Duration) {
			mu.Lock()
			defer mu.Unlock()
			longest[kind] = max(longest[kind], d)
		}
		repeat := func(kind string, interval time.Duration, request func(ctx context.Context, n int) error) {
			clients.Go(func() {
				for n := 0; ctx.Err() == nil; n++ {
					began := time.Now()
					if err := request(timeoutContext(t, recoverTimeout), n); err != nil {
						t.Errorf("%s: %v", kind, err)
						return
					}
					record(kind, time.Since(began))
					time.Sleep(interval)
				}
			})
		}

		clients.Go(func() {
			last := time.Now()
			for update, err := range cl.Watch(ctx, client.Prefix("key/")) {
				if err != nil && ctx.Err() == nil {
					t.Errorf("watch: %v", err)
				}
				if err != nil || len(update.Events) > 0 {
					record("watch", time.Since(last))
					last = time.Now()
				}
			}
		})
		repeat("put", 200*time.Millisecond, func(ctx context.Context, n int) error {
			_, err := cl.Put(ctx, key(n), []byte("v"))
			return err
		})
		repeat("range", 500*time.Millisecond, func(ctx context.Context, _ int) error {
			_, err := cl.Count(ctx, client.Prefix("key/"))
			return err
		})

		time.Sleep(2 * time.Second)
		for i := 4; i <= nodes; i++ {
			c.StartNode(fmt.Sprint("n", i))
		}
		began := time.Now()
		time.Sleep(planner.StableNodesAfter)
		for !eachNodeLeadsData(t, cl, nodes) {
			if time.Since(began) > planner.StableNodesAfter+2*moveTimeout {
				m, err := cl.Admin().Members(timeoutContext(t, recoverTimeout))
				t.Fatalf("not all nodes lead data after %v: %+v, %v", time.Since(began), m, err)
			}
			time.Sleep(2 * time.Second)
		}
		stop()
		clients.Wait()

		m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		load := map[string]int{}
		for _, s := range m.Shards {
			load[s.Replicas[0]] += s.Slots
		}
		imbalance := float64(slices.Max(slices.Collect(maps.Values(load)))*nodes) / slot.Count
		t.Logf("%d shards after %v; the busiest node has %.2f times the mean; longest pauses: %v", len(m.Shards), time.Since(began), imbalance, longest)
		if imbalance > maxImbalance {
			t.Errorf("the nodes lead %v slots, want at most %v times the mean", load, maxImbalance)
		}
		for _, kind := range []string{"put", "range", "watch"} {
			if d := longest[kind]; d == 0 || d > maxPause {
				t.Errorf("the longest pause of a %s was %v, want at most %v", kind, d, maxPause)
			}
		}
	})
}

// TestInitialShards: a default cluster starts with one shard unless it has more nodes than replicas. Replacing a node adds
// no shard.
func TestInitialShards(t *testing.T) {
	for founders, want := range map[int]int{3: 1, 5: 5} {
		synctest.Test(t, func(t *testing.T) {
			c := Start(t, Config{Nodes: founders + 1, Joiners: 1, DefaultShards: true, Latency: time.Millisecond})
			defer c.Close()
			c.WaitReady(recoverTimeout, c.Names()[:founders]...)
			cl := c.Connect("app", client.Config{})
			if got := len(clusterMapOf(t, cl).Shards); got != want {
				t.Fatalf("%d nodes start with %d shards, want %d", founders, got, want)
			}
			if want > 1 {
				return
			}

			c.StartNode("n4")
			time.Sleep(planner.StableNodesAfter + 10*time.Second)
			if _, err := cl.Admin().SetNodeState(timeoutContext(t, recoverTimeout), client.NodeDecommissioned, false, "n1"); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitMembers(timeoutContext(t, moveTimeout), cl, c.NamesExcept("n1")); err != nil {
				t.Fatal(err)
			}
			if got := len(clusterMapOf(t, cl).Shards); got != 1 {
				t.Errorf("got %d shards after replacing a node, want 1", got)
			}
		})
	}
}

// eachNodeLeadsData reports whether nothing moves, and all nodes lead a shard other than the meta shard.
func eachNodeLeadsData(t *testing.T, cl *client.Client, nodes int) bool {
	m, err := cl.Admin().Members(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return len(m.Nodes) == nodes && len(check.PendingMoves(m)) == 0 && !slices.ContainsFunc(m.Nodes, func(n client.Member) bool { return n.Leads == n.MetaLeads })
}

// TestAutoShardsPolicy: the policy is off in a cluster that was given a number of shards, where the plan recommends it.
// An operator can turn it on and off.
func TestAutoShardsPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 2, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		m, err := cl.Admin().Members(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		if m.Policy.AutoShards || m.ShardAdvice == "" {
			t.Errorf("the policy is %+v, and the advice %q; want AutoShards off, and advice", m.Policy, m.ShardAdvice)
		}
		for _, enabled := range []bool{true, false} {
			p, _, err := cl.Admin().SetPolicy(timeoutContext(t, recoverTimeout), client.PolicyChange{AutoShards: &enabled}, false)
			if err != nil || p.AutoShards != enabled {
				t.Errorf("the policy is %+v, %v; want AutoShards %t", p, err, enabled)
			}
		}
	})
}

// TestBootstrapRespectsZones: each shard of a new cluster has its replicas in three zones from the start, so the planner
// has none to move.
func TestBootstrapRespectsZones(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		zones := map[string]string{"n1": "a", "n2": "a", "n3": "b", "n4": "b", "n5": "c", "n6": "c"}
		c := Start(t, Config{Nodes: 6, Shards: 6, Zones: zones, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range m.Shards {
			used := map[string]bool{}
			for _, node := range s.Replicas {
				used[zones[node]] = true
			}
			if len(used) != 3 || len(s.Replicas) != 3 {
				t.Errorf("shard %d is on %v, want one node in each zone", s.ID, s.Replicas)
			}
		}
	})
}
