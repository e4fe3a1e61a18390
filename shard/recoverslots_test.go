package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestRecoveryKeepsSlotsThatCame: a shard has taken over slots, and loses its majority before their old owner has
// noticed the hand-over. Each slot has an owner after the recovery. The shard's leases do not end while it cannot serve
// clients, who could not renew them.
func TestRecoveryKeepsSlotsThatCame(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4", "n5"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		var known atomic.Bool
		inner := c.configure
		c.configure = func(cfg *Config) {
			inner(cfg)
			cfg.Replicas = 3
			runs := func(n *Node) bool { return n.cfg.Node == cfg.Node }
			cfg.OnTxnStep = func(step TxnStep) {
				for step == twophase.StepResolve && !known.Load() && slices.ContainsFunc(c.runningNodes(), runs) {
					time.Sleep(10 * time.Millisecond)
				}
			}
		}

		c.start()
		c.awaitReady()
		if _, _, err := c.nodes["n1"].SetShards(t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error {
			if slots := c.leader(3).Store().State().Slots; slots == nil || slots.Len() == 0 {
				return errors.New("shard 3 has no slots")
			}
			return nil
		})

		var lease uint64
		for s := range c.leader(3).Store().State().Slots.All() {
			lease = c.grantLease(c.leader(3), s, 10*time.Second)
			break
		}
		time.Sleep(time.Second) // all its replicas have the slots and the lease

		old := uint32(1)
		if !c.leader(old).FSM().HeldSlots().UnresolvedMove {
			old = 2
		}
		m := c.nodes["n1"].Map()
		replicas := m.Replicas(3)
		// The old owner keeps its majority.
		kept := slices.IndexFunc(replicas, func(kept string) bool {
			return len(slices.DeleteFunc(slices.Clone(m.Replicas(old)), func(n string) bool { return n != kept && slices.Contains(replicas, n) })) > 1
		})
		if kept < 0 {
			t.Fatalf("shard 3 is on %v, and shard %d on %v", replicas, old, m.Replicas(old))
		}

		lost := slices.Delete(slices.Clone(replicas), kept, kept+1)
		var survivors []string
		for _, name := range c.names {
			if !slices.Contains(lost, name) {
				survivors = append(survivors, name)
			}
		}
		net.Partition(lost, survivors)
		for _, name := range lost {
			c.crash(name)
		}
		time.Sleep(10 * time.Second)

		time.AfterFunc(20*time.Second, func() { known.Store(true) })
		c.recoverWith(survivors...)
		c.waitUntil(time.Minute, func() error {
			if n := c.countUnownedSlots(); n != 0 {
				return fmt.Errorf("%d slots have no owner", n)
			}
			return nil
		})
		if _, found := c.leader(3).Leases().Get(lease); !found {
			t.Error("a lease has ended before its client could renew it")
		}
	})
}

// startWithNewShard starts a cluster with one replica of each shard, and moves slots to a new shard 3.
func (c *cluster) startWithNewShard() {
	c.t.Helper()
	inner := c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		cfg.Replicas = 1
	}
	c.start()
	c.awaitReady()
	if _, _, err := c.nodes["n1"].SetShards(c.t.Context(), &peerpb.ShardChange{Add: 1}); err != nil {
		c.t.Fatal(err)
	}
	c.waitUntil(time.Minute, c.checkSettled)
}

// loseNewShard crashes the only node of shard 3 for good, and returns the other nodes.
func (c *cluster) loseNewShard() (left []string) {
	c.t.Helper()
	lost := c.leader(3).Member().Node
	c.crash(lost)
	time.Sleep(10 * time.Second)
	return c.otherNodes(lost)
}

// grantLease grants a lease whose record is in a slot.
func (c *cluster) grantLease(r *Replica, home uint16, ttl time.Duration) uint64 {
	c.t.Helper()
	op := &logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{Slot: uint32(home), TtlMs: uint64(ttl.Milliseconds())}}}
	outcomes, err := r.Propose(c.t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lease{Lease: op}}}})
	if err != nil || outcomes[0].Code != fsm.OK {
		c.t.Fatalf("grant a lease: %v, %v", outcomes, err)
	}
	return outcomes[0].Lease
}

// acquireLock acquires a lock for an hour, and returns its token.
func (c *cluster) acquireLock(r *Replica, name []byte) (token uint64) {
	c.t.Helper()
	op := &logpb.LockOp{Name: name, Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 3_600_000}}}
	outcomes, err := r.Propose(c.t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lock{Lock: op}}}})
	if err != nil || outcomes[0].Code != fsm.OK {
		c.t.Fatalf("acquire a lock: %v, %v", outcomes, err)
	}
	return outcomes[0].Revision
}

// TestTransactionDuringRecovery: a shard has lost all its data, and does not know yet that its slots go back to their old
// owner. A transaction with a part there is executed on both shards or on none.
func TestTransactionDuringRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.startWithNewShard()
		left := c.loseNewShard()
		r := c.leader(2)
		kept := c.keyInShard(2, 0)
		moved := c.keyInShard(3, 0)

		executed := make(chan error, 1)
		go func() { executed <- c.putOnTwoShards(r, 3, 0) }()
		net.SetDefaultLatency(100 * time.Millisecond) // the shards need some time to find out who owns the slots
		c.recoverWith(left...)
		net.SetDefaultLatency(100 * time.Microsecond)
		err := <-executed

		c.waitUntil(time.Minute, c.checkSettled)
		a, b := c.get(2, kept), c.get(c.nodes[left[0]].Map().ShardOfKey(moved), moved)
		if a != b || (err == nil && a == "") {
			t.Errorf("the transaction returned %v, and wrote %q to one shard and %q to the other", err, a, b)
		}
	})
}

// TestLeaseDuringRecovery: a recovering shard does not say that a lease has ended, because another shard may get the
// lease's slot back.
func TestLeaseDuringRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.startWithNewShard()
		lease := c.grantLease(c.leader(3), slot.Of(c.keyInShard(3, 0)), time.Minute)
		left := c.loseNewShard()

		result := make(chan error, 1)
		go func() {
			_, err := c.nodes[left[0]].peerClient.callLeader(t.Context(), 3, &peerpb.ShardRequest{Op: &peerpb.ShardRequest_LeaseOwner{LeaseOwner: lease}})
			result <- err
		}()
		net.SetDefaultLatency(100 * time.Millisecond) // the shards need some time to find out who owns the slots
		c.recoverWith(left...)
		if err := <-result; !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("the shard returns %v", err)
		}
	})
}

// TestSlotsReturnDuringTransactions: shards take back lost slots although some transaction is prepared at any time. On
// shard 1, the prepared parts only check that a client still holds a lock.
func TestSlotsReturnDuringTransactions(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.startWithNewShard()
		left := c.loseNewShard()
		lock := c.keyInShard(1, 0)
		fenced := &logpb.Txn{Fences: []*logpb.Fence{{Name: lock, Token: c.acquireLock(c.leader(1), lock)}}}
		net.SetDefaultLatency(5 * time.Millisecond)

		var stopped atomic.Bool
		var clients sync.WaitGroup
		defer clients.Wait()
		defer stopped.Store(true)
		leader1, leader2 := c.leader(1), c.leader(2)
		for i := range 20 {
			clients.Go(func() {
				time.Sleep(time.Duration(i) * time.Millisecond)
				for !stopped.Load() {
					if i%2 == 0 {
						_ = c.putWithPart(leader2, i, 1, fenced)
					} else {
						_ = c.putOnTwoShards(leader1, 2, i)
					}
				}
			})
		}

		c.recoverWith(left...)
		c.waitUntil(10*time.Second, func() error {
			if n := c.countUnownedSlots(); n != 0 {
				return fmt.Errorf("%d slots have no owner", n)
			}
			return nil
		})
	})
}

// TestLeaseIDsAfterRecovery: a shard takes back slots in which a lost shard has granted leases. It does not grant the ids
// of these leases to others.
func TestLeaseIDsAfterRecovery(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.startWithNewShard()
		home := slot.Of(c.keyInShard(3, 0))
		lost := c.grantLease(c.leader(3), home, time.Minute)
		c.recoverWith(c.loseNewShard()...)

		var owner *Replica
		c.waitUntil(10*time.Second, func() error {
			for shard := uint32(1); shard <= 2; shard++ {
				if r := c.leader(shard); r.Store().OwnsSlot(home) {
					owner = r
					return nil
				}
			}
			return errors.New("the slot has not come back")
		})

		if id := c.grantLease(owner, home, time.Minute); id == lost {
			t.Errorf("the lost lease %d was granted again", id)
		}
	})
}
