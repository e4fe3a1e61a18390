package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestInspectSurvivor: one of three nodes is left. It reports up to when it has all writes.
func TestInspectSurvivor(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("kept"))
		time.Sleep(time.Second)
		inspect := func() []*kvdpb.Inspection { return []*kvdpb.Inspection{c.nodes["n1"].Inspect(nil)} }
		if p, err := PlanRecovery(inspect(), time.Now()); !errors.Is(err, ErrRejected) {
			t.Errorf("only one node of a cluster in good health is queried, and the plan is %v: %v", p, err)
		}

		lost := time.Now()
		net.Partition([]string{"n1"}, c.otherNodes("n1"))
		time.Sleep(10 * time.Second)
		p, err := PlanRecovery(inspect(), time.Now())
		if err != nil || len(p.Shards) != 3 || len(p.Lost) != 2 {
			t.Fatalf("the plan is %v: %v", p, err)
		}
		for _, s := range p.Shards {
			complete := time.UnixMilli(int64(s.CompleteMs))
			if early := lost.Sub(complete); early < 0 || early > time.Second || s.LastIndex == 0 || s.WrittenMs == 0 {
				t.Errorf("shard %d is said to be complete %v before the loss, with %v", s.Shard, early, s)
			}
		}
	})
}

// TestRecovery: two of three nodes are lost for good, and the third goes on with its data. Then the two return after
// all, form a majority of the old cluster, and are rejected.
func TestRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("kept"))
		c.put(2, c.keyInShard(2, 0), []byte("kept, too"))
		time.Sleep(time.Second)
		c.crash("n2")
		c.crash("n3")
		time.Sleep(10 * time.Second)

		c.recoverWith("n1")
		if got := c.get(1, key); got != "kept" {
			t.Errorf("after the recovery, n1 reads %q", got)
		}
		c.put(1, key, []byte("new"))
		m := c.nodes["n1"].Map()
		if len(m.Nodes) != 1 || m.Epoch <= 1<<32 || m.Generation == 0 {
			t.Errorf("the map is %v", m)
		}

		c.start("n2", "n3")
		time.Sleep(time.Minute)
		for _, name := range []string{"n2", "n3"} {
			if replicas := c.nodes[name].Replicas(); len(replicas) > 0 {
				t.Errorf("%s was given up, and still has %d replicas", name, len(replicas))
			}
			if err := c.nodes[name].Ready(); err == nil || !strings.Contains(err.Error(), "recovered without it") {
				t.Errorf("%s says %v", name, err)
			}
		}
		if got := c.get(1, key); got != "new" {
			t.Errorf("after the lost nodes have come back, n1 reads %q", got)
		}
	})
}

// planRecovery makes a plan as the client does.
func (c *cluster) planRecovery(nodes ...string) *kvdpb.RecoveryPlan {
	c.t.Helper()
	plan := new(kvdpb.RecoveryPlan)
	for range 2 {
		var inspections []*kvdpb.Inspection
		for _, name := range nodes {
			inspections = append(inspections, c.nodes[name].Inspect(plan))
		}
		var err error
		plan, err = PlanRecovery(inspections, time.Now())
		if err != nil {
			c.t.Fatal(err)
		}
	}
	return plan
}

// recoverWith recovers the cluster with some nodes, as an operator does, and waits until they serve.
func (c *cluster) recoverWith(nodes ...string) *kvdpb.RecoveryPlan {
	c.t.Helper()
	p := c.planRecovery(nodes...)
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	if err := c.nodes[p.Shards[0].Node].Recover(ctx, p, c.inspect(nodes...)); err != nil {
		c.t.Fatal(err)
	}
	c.waitUntil(time.Minute, func() error {
		for _, s := range c.nodes[nodes[0]].Map().Shards {
			if r := c.leader(s.Id); !r.Recovered() {
				return fmt.Errorf("shard %d does not serve", s.Id)
			}
		}
		return nil
	})
	return p
}

// TestRecoveryOfEachPair: two of five nodes are left, in all combinations, while clients write. Each shard has three
// replicas, and may have lost one, two or all of them. Writes that were acknowledged before the time in the plan are
// still there, and all writes where a majority is left. The three lost nodes return with empty disks.
func TestRecoveryOfEachPair(t *testing.T) {
	nodes := []string{"n1", "n2", "n3", "n4", "n5"}
	for i, a := range nodes {
		for j, b := range nodes[i+1:] {
			if testing.Short() && max(i, j) > 1 {
				continue // short tests keep four pairs: neighbours and others, with and without n1, which leads the meta shard
			}
			t.Run(a+b, func(t *testing.T) {
				inVirtualTimeOn(t, nodes, func(t *testing.T, c *cluster, _ *memnet.Network) {
					inner := c.configure
					c.configure = func(cfg *Config) {
						inner(cfg)
						cfg.Shards, cfg.Replicas = 5, 3
					}
					c.recoverPair(a, b)
				})
			})
		}
	}
}

func (c *cluster) recoverPair(a, b string) {
	t := c.t
	c.start()
	c.awaitReady()
	w := c.startWriter()
	time.Sleep(2 * time.Second)
	for _, name := range c.names {
		if name != a && name != b {
			c.crash(name)
		}
	}
	w.stop()
	time.Sleep(10 * time.Second)

	plan := c.recoverWith(a, b)
	lost := make(map[uint32]*kvdpb.LostShard)
	for _, s := range plan.Shards {
		lost[s.Shard] = s
	}

	kept := 0
	for _, write := range w.acknowledged {
		s := lost[write.shard]
		if s != nil && (s.Empty || write.sentAt.UnixMilli() > int64(s.CompleteMs)) {
			continue
		}
		kept++
		if got := c.get(write.shard, write.key); got != string(write.key) {
			t.Errorf("%s of shard %d was acknowledged at %v, and is %q. The plan was %v", write.key, write.shard, write.sentAt, got, s)
		}
	}
	if kept == 0 {
		t.Error("no write had to be there")
	}

	for shard := range uint32(5) {
		c.put(shard+1, c.keyInShard(shard+1, 0), []byte("on"))
	}

	for _, name := range c.names {
		if c.nodes[name] == nil {
			if err := os.RemoveAll(filepath.Join(c.dir, name)); err != nil {
				t.Fatal(err)
			}
		}
	}
	c.start()
	c.waitUntil(5*time.Minute, func() error {
		for _, n := range c.runningNodes() {
			if m := n.Map(); len(m.Nodes) != 5 {
				return fmt.Errorf("%s knows %d nodes", n.cfg.Node, len(m.Nodes))
			}
			for shard := range uint32(6) {
				if voters := c.leader(shard).Group().VoterNodes(); len(voters) < 3 {
					return fmt.Errorf("shard %d has the voters %v", shard, voters)
				}
			}
		}
		return nil
	})
	for shard := range uint32(5) {
		if got := c.get(shard+1, c.keyInShard(shard+1, 0)); got != "on" {
			t.Errorf("at last shard %d has %q", shard+1, got)
		}
	}
}

// writer writes keys to all shards, one after another.
type writer struct {
	stop         func()
	acknowledged []acknowledgedWrite
}

type acknowledgedWrite struct {
	shard  uint32
	key    []byte // also the value
	sentAt time.Time
}

func (c *cluster) startWriter() *writer {
	ctx, cancel := context.WithCancel(c.t.Context())
	w := new(writer)
	var running sync.WaitGroup
	w.stop = func() {
		cancel()
		running.Wait()
	}

	m := c.runningNodes()[0].Map()
	running.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			key := fmt.Appendf(nil, "written-%d", i)
			for _, n := range c.runningNodes() {
				r, ok := n.Replica(m.ShardOfKey(key))
				if !ok || !r.IsLeader() {
					continue
				}
				began := time.Now()
				if _, err := r.Propose(ctx, newPutGroup(key, key)); err == nil {
					w.acknowledged = append(w.acknowledged, acknowledgedWrite{r.ID(), key, began})
				}
				break
			}
			time.Sleep(time.Millisecond)
		}
	})
	return w
}

// TestRecoveryEndsTransactions: a part is prepared, and the coordinator is lost together with its term, which no other
// node has seen. The plan names the transaction. After the recovery it is resolved, and the earlier history is gone,
// because clients may have seen writes that are lost.
func TestRecoveryEndsTransactions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		before := c.put(1, c.keyInShard(1, 1), []byte("before")).Revision
		c.prepareOnShard1(2, 1000)
		time.Sleep(time.Second)
		c.crash("n2")
		c.crash("n3")
		time.Sleep(5 * time.Second)

		plan := c.recoverWith("n1")
		if len(plan.Torn) != 1 || !slices.EqualFunc(plan.Torn[0].Keys, [][]byte{c.keyInShard(1, 0)}, bytes.Equal) {
			t.Errorf("the plan names the transactions %v", plan.Torn)
		}

		c.put(1, c.keyInShard(1, 0), []byte("free"))
		r := c.leader(1)
		if n := len(r.FSM().Intents().All()); n > 0 {
			t.Errorf("%d parts are still prepared", n)
		}
		if _, _, err := r.Store().Get(t.Context(), c.keyInShard(1, 1), before); !errors.Is(err, store.ErrCompacted) {
			t.Errorf("history from before the recovery can be read: %v", err)
		}
		if got := c.get(1, c.keyInShard(1, 1)); got != "before" {
			t.Errorf("the newest version is %q", got)
		}
	})
}

// putOnTwoShards puts a key on each of two shards in one transaction, which the shard of r decides.
func (c *cluster) putOnTwoShards(r *Replica, other uint32, i int) error {
	return c.putWithPart(r, i, other, &logpb.Txn{Then: newPutWrites(c.keyInShard(other, i))})
}

// putWithPart puts the i-th key of the shard that r leads, in one transaction with a part on another shard.
func (c *cluster) putWithPart(r *Replica, i int, other uint32, part *logpb.Txn) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	m := c.runningNodes()[0].Map() // the node of r may have crashed
	anchor, anchorSlot := r.ID(), m.AnySlotOf(r.ID())
	out, err := r.Txns().Execute(ctx, &twophase.Txn{
		Group: &logpb.Group{},
		Slot:  uint16(anchorSlot),
		Parts: map[uint32]*logpb.Txn{
			anchor: {Then: newPutWrites(c.keyInShard(anchor, i)), Slot: &anchorSlot}, other: part,
		},
	})
	if err == nil && out.Code != fsm.OK {
		err = fmt.Errorf("put both: %s", out.Code)
	}
	return err
}

// TestRecoveryNamesTornTransactions: some transactions over two shards ended long ago. Then one shard loses the
// majority that had them, and continues with a replica that was partitioned before. The other shard keeps everything. The
// plan names these transactions with a key each, whichever shard has decided them, and none that both shards still
// have.
func TestRecoveryNamesTornTransactions(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Shards, cfg.Replicas = 5, 3
		}
		c.start()
		c.awaitReady()
		execute := func(first int) {
			if err := errors.Join(c.putOnTwoShards(c.leader(1), 3, first), c.putOnTwoShards(c.leader(3), 1, first+1)); err != nil {
				t.Fatal(err)
			}
		}

		execute(0)
		time.Sleep(time.Second)
		net.Partition([]string{"n1"}, c.otherNodes("n1"))
		time.Sleep(2 * time.Second)
		execute(2)
		time.Sleep(10 * time.Second)
		c.crash("n2")
		c.crash("n3")
		net.Heal()
		time.Sleep(10 * time.Second)

		var keys []string
		plan := c.planRecovery("n1", "n4", "n5")
		for _, txn := range plan.Torn {
			keys = append(keys, string(bytes.Join(txn.Keys, []byte(" "))))
		}
		if want := []string{string(c.keyInShard(3, 2)), string(c.keyInShard(3, 3))}; !slices.Equal(keys, want) {
			t.Errorf("the plan names transactions with the keys %q, want %q", keys, want)
		}

		for _, lost := range plan.Shards {
			lost.Executed, lost.Prepared = 0, nil // as reported by a node of an earlier release
		}
		for _, in := range c.inspect("n1", "n4", "n5") {
			for _, r := range c.nodes[in.Node].Inspect(plan).Replicas {
				if len(r.Torn) > 0 {
					t.Errorf("node %s names %d transactions of shard %d, though no node knows what the others have", in.Node, len(r.Torn), r.Shard)
				}
			}
		}
	})
}

// TestRecoveryNamesAllTornTransactions: two of three nodes are lost during transactions over two shards, and the third
// has no recent entries of one shard. The plan names each transaction that is partially committed after the recovery.
func TestRecoveryNamesAllTornTransactions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		net.SetDefaultLatency(5 * time.Millisecond)

		const writers, each = 20, 5
		leaders := []*Replica{c.leader(1), c.leader(2)}
		net.Block(leaders[1].Member().Node, "n3") // so that both shards are led elsewhere
		var writing sync.WaitGroup
		for w := range writers {
			writing.Go(func() {
				time.Sleep(time.Duration(w) * time.Millisecond)
				for i := range each {
					_ = c.putOnTwoShards(leaders[w%2], uint32(2-w%2), w*each+i) // the last ones fail
				}
			})
		}

		time.Sleep(200 * time.Millisecond)
		c.crash("n1")
		c.crash("n2")
		writing.Wait()
		time.Sleep(10 * time.Second)

		plan := c.recoverWith("n3")
		named := make(map[string]bool)
		for _, txn := range plan.Torn {
			for _, key := range txn.Keys {
				named[string(key)] = true
			}
		}

		torn, intact := 0, 0
		for i := range writers * each {
			first, second := c.get(1, c.keyInShard(1, i)), c.get(2, c.keyInShard(2, i))
			switch {
			case first == second && first != "":
				intact++
			case first != second:
				torn++
				if !named[string(c.keyInShard(1, i))] && !named[string(c.keyInShard(2, i))] {
					t.Errorf("transaction %d is there in part, and is not named", i)
				}
			}
		}
		t.Logf("%d whole, %d torn, %d named", intact, torn, len(plan.Torn))
		if torn == 0 {
			t.Error("the test shows nothing")
		}
	})
}

// TestLostQuorumHint: a node that has been without a majority for long reports what helps.
func TestLostQuorumHint(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.crash("n2")
		c.crash("n3")

		for _, restarted := range []bool{false, true} {
			if restarted {
				c.crash("n1")
				c.start("n1")
			}
			time.Sleep(50 * time.Second)
			if err := c.nodes["n1"].Ready(); err == nil || strings.Contains(err.Error(), "kvctl recover") {
				t.Errorf("restarted: %v; after 50 s the node says %v", restarted, err)
			}
			time.Sleep(20 * time.Second)
			if err := c.nodes["n1"].Ready(); err == nil || !strings.Contains(err.Error(), "if n2 and n3 are permanently lost, see `kvctl recover`") {
				t.Errorf("restarted: %v; after 70 s the node says %v", restarted, err)
			}
		}
	})
}
