package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// stepTrap lets a test inject a fault when a node next reaches a step of a transaction.
type stepTrap struct {
	step  shard.TxnStep
	armed atomic.Pointer[chan string]
}

// arm returns a channel that receives the name of the node, which then pauses for a millisecond.
func (s *stepTrap) arm() <-chan string {
	reached := make(chan string, 1)
	s.armed.Store(&reached)
	return reached
}

func (s *stepTrap) onStep(node string, step shard.TxnStep) {
	if step != s.step {
		return
	}
	if reached := s.armed.Swap(nil); reached != nil {
		*reached <- node
		time.Sleep(time.Millisecond)
	}
}

func (f *txnFleet) isolateEach(nodes []string) {
	for _, node := range nodes {
		f.Net.Partition([]string{node}, f.NamesExcept(node))
	}
}

func (f *txnFleet) putsOn(name string, shards ...uint32) (txn client.Txn) {
	for _, id := range shards {
		txn.Then = append(txn.Then, client.OpPut(f.keyOn(id, name), nil))
	}
	return txn
}

// TestHandOverFromSourceWithoutQuorum: the source of a move loses its quorum as the handover begins. Transactions on the other
// shards wait once, for no longer than for any handover, and the move finishes when the source is back.
func TestHandOverFromSourceWithoutQuorum(t *testing.T) {
	for _, outage := range []time.Duration{5 * time.Second, 45 * time.Second} {
		t.Run(outage.String(), func(t *testing.T) {
			trap := &stepTrap{step: twophase.StepBegun}
			withTxnFleet(t, Config{Nodes: 9, Shards: 3, OnTxnStep: trap.onStep}, 1, func(t *testing.T, f *txnFleet) {
				cl, source := f.clients[0], f.replicasByShard()[3]
				put(t, cl, f.keyOn(3, "moves"), "")
				reached := trap.arm()
				_, _, err := cl.Admin().Reshard(f.ctx, client.ShardChange{Remove: []uint32{3}}, false /* dryRun */)
				noError(t, err)
				<-reached
				f.isolateEach(source)
				defer f.Net.Heal()

				limit := maxHandoverPause
				for end := time.Now().Add(outage); time.Now().Before(end); limit = 250 * time.Millisecond {
					time.Sleep(200 * time.Millisecond)
					_, err := cl.Txn(timeoutContext(t, limit), f.putsOn("stays", 1, 2))
					noError(t, err)
				}

				f.Net.Heal()
				noError(t, check.AwaitNoMoves(timeoutContext(t, 2*time.Minute), cl))
				_, err = cl.Get(f.ctx, f.keyOn(3, "moves"))
				noError(t, err)
			})
		})
	}
}

// TestNewShardLosesQuorumInHandover: the map gives the shard no slots yet, but their source has given them up. So that is an outage.
func TestNewShardLosesQuorumInHandover(t *testing.T) {
	trap := &stepTrap{step: twophase.StepDecide}
	withTxnFleet(t, Config{Nodes: 9, Shards: 1, OnTxnStep: trap.onStep}, 1, func(t *testing.T, f *txnFleet) {
		cl, reached := f.clients[0], trap.arm()
		_, _, err := cl.Admin().Reshard(f.ctx, client.ShardChange{Add: 1}, false /* dryRun */)
		noError(t, err)
		destination := f.Node(<-reached).Map().Shards[1]
		for _, node := range f.Names() {
			if got := f.Metric(node, "kvd_shard_without_slots", ""); got != 0 {
				t.Errorf("%s exempts %v shards from KvdNoLeader, want 0", node, got)
			}
		}

		f.isolateEach(destination.Replicas)
		defer f.Net.Heal()
		time.Sleep(10 * time.Second)

		var putErr error
		for i := 0; i < 100 && putErr == nil; i++ {
			_, putErr = cl.Put(timeoutContext(t, 5*time.Second), fmt.Sprint("key", i), nil)
		}
		if putErr == nil {
			t.Fatalf("all keys are available without %v, want some without an owner", destination.Replicas)
		}
		health, err := cl.Admin().Health(f.ctx)
		noError(t, err)
		if shards := health.Status.Shards; shards[0].Leader == "" || shards[1].Slots > 0 {
			t.Fatalf("got the shards %+v, want the first with a leader and all slots", shards)
		}
		if health.Serving {
			t.Errorf("got a cluster that is serving, with the problems %q, want an outage", health.Problems)
		}
	})
}

// TestHandOverFromSlowSource: slots move although their source always takes longer to prepare than the destination stays latched,
// and slow readers of hot keys are waiting there.
func TestHandOverFromSlowSource(t *testing.T) {
	cfg := Config{Shards: 3, OnTxnStep: func(_ string, step shard.TxnStep) {
		if step == twophase.StepPrepare {
			time.Sleep(2100 * time.Millisecond)
		}
	}}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		moved := putNumbered(t, cl, tagOnShard(m, 3), 5, "")
		ctx, stop := context.WithCancel(t.Context())
		var load sync.WaitGroup
		defer load.Wait()
		defer stop()
		repeat := func(pause time.Duration, call func()) {
			load.Go(func() {
				for sleepFor(ctx, pause) {
					call()
				}
			})
		}

		hot := []string{tagOnShard(m, 1), tagOnShard(m, 2)}
		for _, key := range hot {
			put(t, cl, key, "")
			repeat(150*time.Millisecond, func() { _, _ = cl.Put(ctx, key, nil) })
		}
		readSlowly := func(tx *client.Tx) error {
			for _, key := range hot {
				if _, err := tx.Get(key); err != nil {
					return err
				}
				time.Sleep(200 * time.Millisecond)
			}
			return nil
		}
		for i := range 3 {
			reader := c.Connect(fmt.Sprint("reader", i), client.Config{})
			repeat(10*time.Millisecond, func() { _, _ = reader.Transact(ctx, readSlowly) })
		}
		time.Sleep(3 * time.Second)

		_, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{3}}, false /* dryRun */)
		noError(t, err)
		time.Sleep(time.Second)
		noError(t, check.AwaitNoMoves(timeoutContext(t, 30*time.Second), cl))
		wantKeys(t, cl, moved, tagOnShard(m, 3))
	})
}

// TestHandOverNextToTxnInDoubt: shard 4 is down, and has left a transaction in doubt on shard 3, which is being removed. A contended
// Transact on the destinations still gets its turn, and the move finishes when shard 4 is back.
func TestHandOverNextToTxnInDoubt(t *testing.T) {
	trap := &stepTrap{step: twophase.StepDecide}
	withTxnFleet(t, Config{Nodes: 12, Shards: 4, OnTxnStep: trap.onStep}, 2, func(t *testing.T, f *txnFleet) {
		cl, rival, anchor := f.clients[0], f.clients[1], f.replicasByShard()[4]
		keys := []string{f.keyOn(1, "hot"), f.keyOn(2, "hot")}
		for _, key := range keys {
			put(t, cl, key, "")
		}
		updateSlowly := func(tx *client.Tx) (err error) {
			for _, key := range keys {
				_, getErr := tx.Get(key)
				err = errors.Join(err, getErr, tx.Put(key, nil))
			}
			time.Sleep(100 * time.Millisecond)
			return err
		}

		_, _, err := cl.Admin().Reshard(f.ctx, client.ShardChange{Remove: []uint32{3}}, false /* dryRun */)
		noError(t, err)
		prepared := trap.arm()
		f.running.Go(func() { _, _ = rival.Txn(timeoutContext(t, time.Second), f.putsOn("doubt", 4, 3)) })
		<-prepared
		f.isolateEach(anchor)
		defer f.Net.Heal()

		f.running.Go(func() {
			for sleepFor(f.ctx, 20*time.Millisecond) {
				_, _ = rival.Put(f.ctx, keys[0], nil)
			}
		})
		for range 5 {
			time.Sleep(time.Second)
			if _, err := cl.Transact(timeoutContext(t, 2*time.Second), updateSlowly); err != nil {
				t.Fatalf("got %v, want success", err)
			}
		}

		f.Net.Heal()
		noError(t, check.AwaitNoMoves(timeoutContext(t, 2*time.Minute), cl))
	})
}

// TestRecoveryNextToDownAnchor: a participant releases a key soon after its coordinator has crashed, although it also keeps
// querying another anchor, which is down.
func TestRecoveryNextToDownAnchor(t *testing.T) {
	trap := &stepTrap{step: twophase.StepDecide}
	withTxnFleet(t, Config{Nodes: 9, Shards: 3, OnTxnStep: trap.onStep}, 3, func(t *testing.T, f *txnFleet) {
		runUntilDecision := func(cl *client.Client, txn client.Txn) (coordinator string) {
			reached := trap.arm()
			f.running.Go(func() { _, _ = cl.Txn(timeoutContext(t, 200*time.Millisecond), txn) })
			return <-reached
		}
		down := f.replicasByShard()[3]
		runUntilDecision(f.clients[0], f.putsOn("in doubt", 3, 2))
		f.isolateEach(down)
		defer f.Net.Heal()

		// Each crash comes at another point of a query's timeout.
		for i := range 4 {
			time.Sleep(6*time.Second + time.Duration(i)*270*time.Millisecond)
			name := fmt.Sprint("key", i)
			put(t, f.clients[1], f.keyOn(1, name), "") // finds the leader

			coordinator := runUntilDecision(f.clients[1], f.putsOn(name, 1, 2))
			began := time.Now()
			f.Crash(coordinator)
			if _, err := f.clients[2].Get(f.ctx, f.keyOn(2, name)); !errors.Is(err, client.ErrNotFound) {
				noError(t, err)
			}
			if took := time.Since(began); took > 1500*time.Millisecond {
				t.Errorf("the key was released after %v, want at most 1.5s", took)
			}
			f.StartNode(coordinator)
		}
	})
}
