package shard

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

func newPutWrites(key []byte) []*logpb.Write {
	return []*logpb.Write{{Op: &logpb.Write_Put{Put: &logpb.Put{Key: key, Value: []byte("x")}}}}
}

// newTwoShardTxn returns a transaction that puts a key on shard 1, which decides, and one on shard 2.
func (c *cluster) newTwoShardTxn() *twophase.Txn {
	m, _ := c.nodes[c.leader(1).Member().Node].clusterMap.Get()
	slotID := m.AnySlotOf(1)
	return &twophase.Txn{
		Group: &logpb.Group{},
		Slot:  uint16(slotID),
		Parts: map[uint32]*logpb.Txn{
			1: {Then: newPutWrites(c.keyInShard(1, 0)), Slot: &slotID}, 2: {Then: newPutWrites(c.keyInShard(2, 0))},
		},
	}
}

// prepareOnShard1 prepares a part on shard 1 for an attempt that another shard decides.
func (c *cluster) prepareOnShard1(anchor uint32, term uint64) *Replica {
	c.t.Helper()
	r := c.leader(1)
	reply, err := r.Txns().Serve(c.t.Context(), &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Prepare{Prepare: &logpb.Prepare{
		Id:    &logpb.TxnID{Slot: 1, Shard: anchor, Term: term, Seq: 1 << 40},
		Floor: 1,
		Age:   &logpb.Age{Revision: 1},
		Txn:   &logpb.Txn{Then: newPutWrites(c.keyInShard(1, 0))},
	}}})
	if err != nil || fsm.Code(reply.GetPrepare().Code) != fsm.OK {
		c.t.Fatalf("prepare: %v, %v", reply, err)
	}
	return r
}

// TestTxnOnTwoShards: a transaction of two shards is executed, and leaves nothing behind.
func TestTxnOnTwoShards(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()

		out, err := c.leader(1).Txns().Execute(t.Context(), c.newTwoShardTxn())
		if err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}

		time.Sleep(time.Second)
		for shard := uint32(1); shard <= 2; shard++ {
			r := c.leader(shard)
			if v, ok, err := r.Store().Get(t.Context(), c.keyInShard(shard, 0), 0); err != nil || !ok || v.ModRevision != out.Revision {
				t.Errorf("shard %d has %v at %d, not at %d; %v", shard, ok, v.ModRevision, out.Revision, err)
			}
			if remaining, err := r.Txns().List(t.Context()); err != nil || len(remaining) != 0 {
				t.Errorf("there are still %v, %v", remaining, err)
			}
			if n, _ := r.Leadership().Latches.Len(); n != 0 {
				t.Errorf("%d latches are left", n)
			}
		}
	})
}

// TestUnknownIsNotAborted: the old leader cannot know whether its decision was committed. So it sends no abort to the
// participants.
func TestUnknownIsNotAborted(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		r := c.leader(1)
		var id fsm.TxnID
		c.nodes[r.Member().Node].cfg.OnTxnStep = func(s TxnStep) {
			// From now on the other nodes receive entries, but their acknowledgements are lost.
			if s == twophase.StepDecide {
				if running, err := r.Txns().List(t.Context()); err != nil || len(running) != 1 {
					t.Errorf("%v are running, %v", running, err)
				} else {
					id = running[0].ID
				}
				for _, other := range c.otherNodes(r.Member().Node) {
					net.Block(other, r.Member().Node)
				}
			}
		}

		if _, err := r.Txns().Execute(t.Context(), c.newTwoShardTxn()); !errors.Is(err, ErrOutcomeUnknown) {
			t.Fatal(err)
		}
		inquire := &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Inquire{Inquire: &peerpb.InquireRequest{Ids: []*logpb.TxnID{id.PB()}}}}
		if reply, err := r.Txns().Serve(t.Context(), inquire); err == nil && !reply.GetInquire().Verdicts[0].Running {
			t.Errorf("it is told to be %v", reply.GetInquire().Verdicts[0])
		}

		var d *logpb.Decision
		c.waitUntil(20*time.Second, func() error {
			for _, name := range c.otherNodes(r.Member().Node) {
				if n, _ := c.nodes[name].Replica(1); n.IsLeader() {
					d, _ = n.FSM().Intents().Decision(id)
					return nil
				}
			}
			return errors.New("no leader")
		})
		if d == nil {
			t.Error("the next leader does not have the decision: the test shows nothing")
		}
	})
}

// TestLateResolve: a part is resolved after the request with the decision has timed out. Its latch is still released.
func TestLateResolve(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second)  // leaderships move to the preferred nodes
		r := c.prepareOnShard1(77, 1) // there is no such shard, so this shard cannot query it for the decision
		for _, disk := range disks {
			disk.SetSyncDelay(1500 * time.Millisecond)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		resolve := &peerpb.ResolveRequest{Resolves: []*logpb.Resolve{{Id: r.FSM().Intents().All()[0].ID.PB()}}}
		_, _ = r.Txns().Serve(ctx, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_Resolve{Resolve: resolve}})
		if ctx.Err() == nil {
			t.Error("the request was in time: the test shows nothing")
		}

		time.Sleep(10 * time.Second)
		latches, _ := r.Leadership().Latches.Len()
		if n := len(r.FSM().Intents().All()); n != 0 || latches != 0 {
			t.Errorf("%d intents and %d latches are left", n, latches)
		}
	})
}

// TestVerdictOnSlowDisks: a log entry takes longer than an anchor may take to respond. The part of an attempt that the
// anchor has given up is still dropped at the first try, both by the sweep and by ResolveNow.
func TestVerdictOnSlowDisks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
		_, term := c.leader(2).Leader()
		r := c.leader(1)
		var resolves atomic.Int32
		c.nodes[r.Member().Node].cfg.OnTxnStep = func(s TxnStep) {
			if s == twophase.StepResolve && len(r.FSM().Intents().All()) > 0 {
				resolves.Add(1)
			}
		}

		c.prepareOnShard1(2, term)
		other := c.keyInShard(1, 7)
		for _, disk := range disks {
			disk.SetSyncDelay(3 * time.Second)
		}
		// An entry that has been started no longer depends on its caller, so the verdict has to wait in the queue.
		for range 100 {
			go r.Propose(t.Context(), newPutGroup(other, nil))
			time.Sleep(time.Millisecond)
		}
		verdicts, err := r.Txns().ResolveNow(t.Context(), nil)
		if err != nil || len(verdicts) != 1 || verdicts[0].Running || verdicts[0].Committed || verdicts[0].Unreachable {
			t.Errorf("ResolveNow returns %+v, %v", verdicts, err)
		}

		time.Sleep(10 * time.Second)
		if n := len(r.FSM().Intents().All()); n != 0 || resolves.Load() != 2 {
			t.Errorf("%d parts are left after %d attempts to drop one: want one by ResolveNow, and one by the sweep", n, resolves.Load())
		}
	})
}

// TestPrepareOnSlowDisks: each sync takes 3 s. The shard that decides a transaction sends the other one a single request
// to prepare its part, because that shard's leader is alive.
func TestPrepareOnSlowDisks(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
		var other string
		c.waitUntil(time.Minute, func() error {
			other = c.leader(2).Member().Node
			if other == c.leader(1).Member().Node {
				return fmt.Errorf("%s leads both shards", other)
			}
			return nil
		})

		var requests atomic.Int32
		c.nodes[other].cfg.OnTxnStep = func(s TxnStep) {
			if s == twophase.StepPrepare {
				requests.Add(1)
			}
		}
		for _, disk := range disks {
			disk.SetSyncDelay(3 * time.Second)
		}

		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		if out, err := c.leader(1).Txns().Execute(ctx, c.newTwoShardTxn()); err != nil || out.Code != fsm.OK {
			t.Error(out, err)
		}
		if n := requests.Load(); n != 1 {
			t.Errorf("the other shard has prepared its part %d times", n)
		}
	})
}

// TestCompactWhilePrepared: history that a prepared part needs is not dropped. Compact returns immediately, and does not
// propose one entry after another.
func TestCompactWhilePrepared(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("before"))
		r := c.prepareOnShard1(77, 1) // there is no such shard
		prepared := r.FSM().Intents().All()[0].Revision
		for range 5 {
			c.put(1, c.keyInShard(1, 1), []byte("more"))
		}

		before := r.Group().Status().LastIndex
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if kept, err := r.Compact(ctx, r.Store().Revision()); err != nil || kept != prepared {
			t.Errorf("history is kept since %d, prepared at %d; %v", kept, prepared, err)
		}
		time.Sleep(time.Second)
		if n := r.Group().Status().LastIndex - before; n > 5 {
			t.Errorf("%d entries for one compaction", n)
		}
	})
}

// TestComparedElsewhere: a transaction compares a key on a shard where it writes nothing. No client can write that key
// before the decision, even if the shard gets another leader meanwhile. See Txns.prepareAll in package twophase for the
// reason.
func TestComparedElsewhere(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		read := c.keyInShard(2, 0)
		before := c.put(2, read, []byte("before"))
		txn := c.newTwoShardTxn()
		txn.Parts[2] = &logpb.Txn{Compares: []*logpb.Compare{{
			Key: read, Target: &logpb.Compare_ModRevision{ModRevision: before.Revision},
		}}}

		var wrote *fsm.Outcome
		written := make(chan error, 1)
		r := c.leader(1)
		c.nodes[r.Member().Node].cfg.OnTxnStep = func(s TxnStep) {
			if s != twophase.StepDecide {
				return
			}
			if err := c.leader(2).Group().TransferToSuccessor(t.Context(), func(string) bool { return true }); err != nil {
				t.Error(err)
			}
			next := c.leader(2)
			go func() {
				var err error
				wrote, err = next.ProposeInTurn(t.Context(), newPutGroup(read, []byte("after")), 0)
				written <- err
			}()
			time.Sleep(time.Second)
			if len(written) != 0 {
				t.Error("it is written before the decision")
			}
		}

		out, err := r.Txns().Execute(t.Context(), txn)
		if err := errors.Join(err, <-written); err != nil {
			t.Fatal(err)
		}
		if out.Code != fsm.OK || wrote.Code != fsm.OK || wrote.Revision < out.Revision {
			t.Errorf("%+v, written %+v", out, wrote)
		}
	})
}
