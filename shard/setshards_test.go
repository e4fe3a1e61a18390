package shard

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestAddShards: new shards get leaders and all their replicas, and then their share of the slots. The map matches what
// the shards own.
func TestAddShards(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("v"))

		added, work, err := c.nodes["n2"].SetShards(t.Context(), &peerpb.ShardChange{Add: 2})
		if err != nil || !slices.Equal(added, []uint32{3, 4}) || len(work) == 0 {
			t.Fatalf("added %v, open %v, %v", added, work, err)
		}
		c.waitUntil(time.Minute, func() error { return c.checkComplete(3, 4) })
		c.waitUntil(time.Minute, c.checkSettled)

		metaLeader := c.leader(MetaShard).Member().Node
		m := c.nodes[metaLeader].Map()
		for id := range uint32(4) {
			if owned := c.leader(id + 1).Store().State().Slots; owned.Len() < slot.Count/5 || *owned != *m.SlotsOf(id + 1) {
				t.Errorf("shard %d owns %d slots, by the map %d", id+1, owned.Len(), m.SlotsOf(id+1).Len())
			}
		}
		// A move is done once the new owner has reported it. The old owner's report, which raises its layout, may still be in flight.
		c.waitUntil(meta.ReportInterval, func() error { return c.checkOwnersMatchMap(metaLeader) })
		if got := c.get(m.ShardOfKey(key), key); got != "v" {
			t.Errorf("read %q", got)
		}
	})
}

// checkComplete returns an error unless each of the given shards has a leader, and a voter on each node.
func (c *cluster) checkComplete(shards ...uint32) error {
	for _, id := range shards {
		for _, n := range c.runningNodes() {
			r, ok := n.Replica(id)
			if !ok || !r.Votes() || len(r.Group().VoterNodes()) != len(c.names) || r.CheckReady() != nil {
				return fmt.Errorf("%s has no whole replica of shard %d", n.cfg.Node, id)
			}
			if members := n.Map().Members(id); slices.ContainsFunc(members, func(m *kvdpb.Member) bool { return m.Alone > 0 }) {
				return fmt.Errorf("by the map of %s shard %d is still being founded", n.cfg.Node, id)
			}
		}
	}
	return nil
}

// TestRemoveShard: a shard without slots leaves the map and the disks of all nodes. Late requests to it still get a
// response.
func TestRemoveShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n := c.nodes["n2"]
		set := func(w *peerpb.ShardChange) {
			t.Helper()
			if _, _, err := n.SetShards(t.Context(), w); err != nil {
				t.Fatal(err)
			}
		}

		set(&peerpb.ShardChange{Add: 1})
		set(&peerpb.ShardChange{Remove: []uint32{3}}) // before slots can move
		c.waitUntil(time.Minute, func() error {
			for _, n := range c.runningNodes() {
				_, err := os.Stat(replica.Dir(n.cfg.Dir, 3))
				if _, runs := n.Replica(3); runs || err == nil || !n.Map().IsRemoved(3) {
					return fmt.Errorf("%s still has shard 3", n.cfg.Node)
				}
			}
			return nil
		})

		id := &logpb.TxnID{Shard: 3, Term: 2, Seq: 1}
		reply, err := n.peerClient.callLeader(t.Context(), 3,
			&peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{Ids: []*logpb.TxnID{id}}}})
		if verdicts := reply.GetInquire().GetVerdicts(); err != nil || len(verdicts) != 1 || verdicts[0].Running || verdicts[0].Committed {
			t.Errorf("a transaction that shard 3 has not decided: %v, %v", reply, err)
		}
		if _, err := n.peerClient.callLeader(t.Context(), 3,
			&peerpb.ShardRequest{Op: &peerpb.ShardRequest_LeaseOwner{LeaseOwner: 1}}); !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("a lease on shard 3: %v", err)
		}
		c.put(1, c.keyInShard(1, 0), []byte("v"))
	})
}

// TestFounderDies: the node that should create a shard fails before it can. Another one does it.
func TestFounderDies(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) { inner(cfg); cfg.Replicas = 3 }
		c.start()
		c.awaitReady()
		time.Sleep(5 * time.Second)

		meta := c.leader(MetaShard)
		m, _ := c.nodes[meta.Member().Node].clusterMap.Get()
		facts, _ := c.nodes[meta.Member().Node].controller.Facts(m.ClusterMap)
		next, _, err := planner.SetShards(facts, planner.ShardChange{Add: 1})
		if err != nil {
			t.Fatal(err)
		}
		founder := next.Shards[2].Replicas[0]
		if founder == meta.Member().Node {
			t.Fatalf("%s bootstraps the shard, and leads the meta shard", founder)
		}

		net.Partition([]string{founder}, c.otherNodes(founder))
		added, _, err := c.nodes[meta.Member().Node].SetShards(t.Context(), &peerpb.ShardChange{Add: 1})
		if err != nil {
			t.Fatal(err)
		}
		c.waitUntil(3*time.Minute, func() error {
			if nodes := c.nodes[meta.Member().Node].Map().Replicas(added[0]); len(nodes) < 3 || nodes[0] == founder {
				return fmt.Errorf("shard %d is on %v", added[0], nodes)
			}
			return nil
		})

		net.Heal()
		c.waitUntil(time.Minute, func() error {
			for _, member := range c.nodes[meta.Member().Node].Map().Members(added[0]) {
				if r, ok := c.nodes[member.Node].Replica(added[0]); !ok || r.Member().Number != member.Number || !r.Votes() || len(r.Group().VoterNodes()) != 3 {
					return fmt.Errorf("%s has another replica of shard %d than %v", member.Node, added[0], member)
				}
			}
			return nil
		})
	})
}

// TestRemovedShardStays: a shard without slots stays as long as retries of earlier requests may need it, and operators
// see the reason.
func TestRemovedShardStays(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		const window = 40 * time.Second
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Retention = Retention{LogBytes: 64 << 10, LogEntries: 64, LogMinEntries: 16, Dedupe: window, DedupeRecords: 1000, History: time.Minute}
		}

		c.start()
		c.awaitReady()
		n := c.nodes["n1"]
		set := func(w *peerpb.ShardChange) {
			t.Helper()
			if _, _, err := n.SetShards(t.Context(), w); err != nil {
				t.Fatal(err)
			}
		}

		set(&peerpb.ShardChange{Add: 1})
		c.waitUntil(2*time.Minute, c.checkSettled)
		key := c.keyInShard(3, 0)
		c.put(3, key, []byte("v"))
		set(&peerpb.ShardChange{Remove: []uint32{3}})
		c.waitUntil(2*time.Minute, func() error {
			if m := n.Map(); slices.Contains(m.ShardsOfRange(nil, nil), 3) {
				return errors.New("shard 3 still has slots")
			}
			return nil
		})

		began := time.Now()
		for time.Since(began) < window-5*time.Second {
			if n.Map().IsRemoved(3) {
				t.Fatalf("shard 3 has gone after %v", time.Since(began))
			}
			time.Sleep(time.Second)
		}
		if state, err := n.ClusterState(t.Context()); err != nil || len(state.Open) != 1 || !strings.Contains(state.Open[0].Why, "can no longer retry old requests") {
			t.Errorf("open are %v, %v", state.GetOpen(), err)
		}

		c.waitUntil(time.Minute, func() error {
			if !n.Map().IsRemoved(3) {
				return errors.New("shard 3 is still there")
			}
			return c.checkSettled()
		})
		if got := c.get(n.Map().ShardOfKey(key), key); got != "v" {
			t.Errorf("read %q", got)
		}
	})
}

// TestRemoveWhileCopying: a new shard is removed while its first slots are copied. The slots stay with their owner, and
// the copy is deleted.
func TestRemoveWhileCopying(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var copying atomic.Bool
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.OnTxnStep = func(step TxnStep) {
				if step == replica.StepCopied {
					copying.Store(true)
					time.Sleep(time.Second)
				}
			}
		}

		c.start()
		c.awaitReady()
		n := c.nodes["n1"]
		if _, _, err := n.SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error {
			if !copying.Load() {
				return errors.New("nothing is copied")
			}
			return nil
		})
		if c.leader(3).Removable() {
			t.Error("shard 3 could go while slots come")
		}

		if _, _, err := n.SetShards(t.Context(), &peerpb.ShardChange{Remove: []uint32{3}}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error {
			left := slices.ContainsFunc(c.leader(3).FSM().UnownedSlots(), func(f *logpb.ForeignSlots) bool { return f.Move != 0 })
			if moves := n.Map().Moves; len(moves) > 0 || left {
				return fmt.Errorf("moves %v are left, and a copy: %t", moves, left)
			}
			return nil
		})

		for id := range uint32(2) {
			if layout := c.leader(id + 1).Store().LayoutRevision(); layout != 0 {
				t.Errorf("shard %d has given up slots in layout %d", id+1, layout)
			}
		}
	})
}
