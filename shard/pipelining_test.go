package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// gateSync is the time of a slow sync. It includes the next idle append, and is too short to move leadership.
const gateSync = 700 * time.Millisecond

// settledShard is shard 1 of a cluster whose leaders no longer move, and whose disks lose unsynced writes.
type settledShard struct {
	*cluster
	network *memnet.Network
	disks   map[string]*faultfs.FS
	lead    *Replica
	// byRole has the names of the leader and then of the followers.
	byRole []string
}

func withSettledShard(t *testing.T, name string, nodes int, f func(t *testing.T, s settledShard)) {
	t.Run(name, func(t *testing.T) {
		inVirtualTimeOn(t, []string{"n1", "n2", "n3"}[:nodes], func(t *testing.T, c *cluster, net *memnet.Network) {
			disks := c.useTestDisks()
			c.start()
			c.awaitReady()
			time.Sleep(15 * time.Second)
			for _, disk := range disks {
				disk.LoseUnsyncedWrites()
			}

			lead := c.leader(1)
			node := lead.Member().Node
			f(t, settledShard{c, net, disks, lead, append([]string{node}, c.otherNodes(node)...)})
		})
	})
}

func (s settledShard) timePut() time.Duration {
	began := time.Now()
	s.put(1, s.keyInShard(1, 0), []byte("new"))
	return time.Since(began)
}

// checkCommitWaits checks that the entry which propose appends is committed after a node's sync, and not before.
func (s settledShard) checkCommitWaits(node string, propose func(*raft.Raft) raft.Future) {
	s.t.Helper()
	ra := raftOf(s.lead.Group())
	index := ra.LastIndex() + 1
	s.disks[node].SetSyncDelay(gateSync)
	future := propose(ra)
	time.Sleep(gateSync - time.Millisecond)
	if ra.CommitIndex() >= index {
		s.t.Errorf("entry %d is committed before %s has synced it", index, node)
	}

	s.disks[node].SetSyncDelay(0)
	if err := future.Error(); err != nil {
		s.t.Error(err)
	}
}

// TestDurabilityGates: an entry is committed only when a majority has synced it, and applied only where it is synced.
func TestDurabilityGates(t *testing.T) {
	barrier := func(ra *raft.Raft) raft.Future { return ra.Barrier(0) }
	for role, name := range []string{"leader", "follower"} {
		withSettledShard(t, name, 3, func(t *testing.T, s settledShard) {
			s.network.Partition(s.byRole[:1], s.byRole[2:])
			s.checkCommitWaits(s.byRole[role], barrier)
		})
	}
	withSettledShard(t, "outside a pipeline", 3, func(t *testing.T, s settledShard) {
		s.network.Partition(s.byRole[:1], s.byRole[2:])
		time.AfterFunc(50*time.Microsecond, func() { s.network.ResetConns(s.byRole[0], s.byRole[1]) })
		s.checkCommitWaits(s.byRole[0], barrier)
	})
	withSettledShard(t, "sole voter", 1, func(t *testing.T, s settledShard) { s.checkCommitWaits("n1", barrier) })
	withSettledShard(t, "configuration", 2, func(t *testing.T, s settledShard) {
		s.checkCommitWaits(s.byRole[0], func(ra *raft.Raft) raft.Future { return ra.DemoteVoter(raft.ServerID(s.byRole[1]), 0, 0) })
	})

	withSettledShard(t, "apply", 3, func(t *testing.T, s settledShard) {
		slow := s.byRole[1]
		follower, _ := s.nodes[slow].Replica(1)
		before := follower.Store().AppliedIndex()
		s.disks[slow].SetSyncDelay(gateSync)
		s.timePut()
		s.timePut() // carries the commit index of the first
		time.Sleep(gateSync / 2)
		if got := follower.Group().Status(); got.CommitIndex <= got.LastIndex {
			t.Fatalf("got %+v, want a committed entry that is not synced", got)
		}

		s.disks[slow].Break(errors.New("power cut"))
		time.Sleep(gateSync)
		if got := follower.Store().AppliedIndex(); got != before {
			t.Fatalf("entry %d is applied before it is synced", got)
		}
		s.crash(slow)
		s.start(slow)
		s.awaitReady()
	})
}

// TestResendAfterPipelineEnds: a write whose appends were lost waits for new connections, and not for Raft's timer.
func TestResendAfterPipelineEnds(t *testing.T) {
	withSettledShard(t, "reset", 3, func(t *testing.T, s settledShard) {
		for range 10 {
			for _, follower := range s.byRole[1:] {
				time.AfterFunc(50*time.Microsecond, func() { s.network.ResetConns(s.byRole[0], follower) })
			}
			if took := s.timePut(); took > 100*time.Millisecond {
				t.Errorf("a put took %v, want at most 100 ms", took)
			}
			time.Sleep(2 * time.Second)
		}
	})
}

// keepWriting runs the writers of a user in a closed loop until stop is called.
func (s settledShard) keepWriting(writers, valueBytes int) (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	key, value := s.keyInShard(1, 1), make([]byte, valueBytes)
	var wg sync.WaitGroup
	for i := range writers {
		wg.Go(func() {
			time.Sleep(time.Duration(i) * 100 * time.Microsecond)
			for err := error(nil); err == nil; {
				call := &replica.Call{PermissionsRevision: replica.InternalPermissionsRevision, User: "heavy"}
				_, err = s.lead.Propose(replica.WithCall(ctx, call), newPutGroup(key, value))
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// TestLightUserInPipeline: however another user fills the pipeline, a small write waits for at most one commit before its own.
// On busy disks, a commit takes up to two syncs.
func TestLightUserInPipeline(t *testing.T) {
	const syncTime = 30 * time.Millisecond
	for name, load := range map[string][2]int{"small writes": {500, 10}, "medium writes": {600, 8 << 10}, "large writes": {30, 200 << 10}} {
		withSettledShard(t, name, 3, func(t *testing.T, s settledShard) {
			for _, disk := range s.disks {
				disk.SetSyncDelay(syncTime)
			}
			defer s.keepWriting(load[0], load[1])()
			for i := range 8 {
				time.Sleep(time.Duration(i) * syncTime / 7)
				if took := s.timePut(); took > 4*syncTime+time.Millisecond {
					t.Errorf("a put took %v, want at most four syncs of %v", took, syncTime)
				}
			}
		})
	}
}

// TestTransferWithQueuedEntries: a transfer succeeds although the leader's queue takes longer to drain than Raft's timeout.
func TestTransferWithQueuedEntries(t *testing.T) {
	withSettledShard(t, "slow leader", 3, func(t *testing.T, s settledShard) {
		s.disks[s.byRole[0]].SetSyncDelay(gateSync)
		defer s.keepWriting(10, 10)()
		time.Sleep(10 * time.Millisecond)
		if err := s.lead.Group().TransferToNode(t.Context(), s.byRole[1]); err != nil {
			t.Error(err)
		}
		s.disks[s.byRole[0]].SetSyncDelay(0)
	})
}

// TestOneEmptyEntry: one read that needs a closed revision costs one entry, even while a write waits for memory.
func TestOneEmptyEntry(t *testing.T) {
	withSettledShard(t, "no memory", 3, func(t *testing.T, s settledShard) {
		used := unexportedField[atomic.Int64](s.lead.Group(), "cfg", "Budget", "usedBytes")
		used.Add(1 << 40)
		var wg sync.WaitGroup
		wg.Go(func() { s.timePut() })
		time.Sleep(10 * time.Millisecond)
		ra := raftOf(s.lead.Group())
		before := ra.LastIndex()
		if _, err := s.lead.CloseRevision(t.Context(), 0, nil); err != nil {
			t.Error(err)
		}
		if got := ra.LastIndex() - before; got != 1 {
			t.Errorf("got %d entries, want 1", got)
		}
		used.Add(-1 << 40)
		wg.Wait()
	})
}

// TestTransferAcrossReset: a transfer survives the end of the successor's pipeline.
func TestTransferAcrossReset(t *testing.T) {
	withSettledShard(t, "reset", 3, func(t *testing.T, s settledShard) {
		s.disks[s.byRole[1]].SetSyncDelay(20 * time.Millisecond)
		s.timePut()
		time.AfterFunc(time.Millisecond, func() { s.network.ResetConns(s.byRole[0], s.byRole[1]) })
		if err := s.lead.Group().TransferToNode(t.Context(), s.byRole[1]); err != nil {
			time.Sleep(time.Second)
			t.Errorf("%v; a second later: %v", err, s.lead.Group().TransferToNode(t.Context(), s.byRole[2]))
		}
	})
}

// TestAbandonedDrain: a transfer whose caller gives up during the drain either happens, or can be repeated.
func TestAbandonedDrain(t *testing.T) {
	withSettledShard(t, "drain", 3, func(t *testing.T, s settledShard) {
		s.disks[s.byRole[0]].SetSyncDelay(gateSync)
		defer s.keepWriting(1, 10)()
		time.Sleep(10 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), gateSync/2)
		defer cancel()
		_ = s.lead.Group().TransferToNode(ctx, s.byRole[1])
		s.disks[s.byRole[0]].SetSyncDelay(time.Millisecond)
		time.Sleep(gateSync)
		if err := s.lead.Group().TransferToNode(t.Context(), s.byRole[1]); err != nil {
			t.Error(err)
		}
	})
}

// TestNoEntriesDuringDrain: a leader that prepares a transfer starts no entries, or its successor would never catch up.
func TestNoEntriesDuringDrain(t *testing.T) {
	withSettledShard(t, "drain", 3, func(t *testing.T, s settledShard) {
		s.disks[s.byRole[0]].SetSyncDelay(gateSync)
		defer s.keepWriting(1, 10)()
		time.Sleep(10 * time.Millisecond)

		ra := raftOf(s.lead.Group())
		before := ra.LastIndex()
		errCanceled := errors.New("canceled")
		err := s.lead.Group().TransferIfConfirmed(t.Context(), s.byRole[1], func() error {
			time.Sleep(10 * time.Millisecond) // the writer has its response, and has proposed again
			if started := ra.LastIndex() - before; started != 0 {
				t.Errorf("%d entries were started during the drain, want none", started)
			}
			return errCanceled
		})
		if !errors.Is(err, errCanceled) {
			t.Errorf("got %v, want the error of the confirmation", err)
		}
		s.disks[s.byRole[0]].SetSyncDelay(0)
	})
}

// TestTransferToBusyDisk: a transfer succeeds although the successor needs two slow syncs for the last entry.
func TestTransferToBusyDisk(t *testing.T) {
	for _, from := range []int{0, 1} {
		for _, syncTime := range []time.Duration{450 * time.Millisecond, 600 * time.Millisecond, 750 * time.Millisecond} {
			withSettledShard(t, fmt.Sprint(3-from, " disks at ", syncTime), 3, func(t *testing.T, s settledShard) {
				for _, n := range s.byRole[from:] {
					s.disks[n].SetSyncDelay(syncTime)
				}
				// Open-loop puts keep the disks busy.
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				for range 103 {
					go s.lead.Propose(ctx, newPutGroup(s.keyInShard(1, 0), nil))
					time.Sleep(syncTime / 10)
				}
				if err := s.lead.Group().TransferToNode(t.Context(), s.byRole[1]); err != nil {
					t.Error(err)
				}
				for _, d := range s.disks {
					d.SetSyncDelay(0)
				}
			})
		}
	}
}

// TestFailoverWithLaggingFollower: a follower that returns after 20 s, just as the leader fails, catches up in a few round trips.
func TestFailoverWithLaggingFollower(t *testing.T) {
	withSettledShard(t, "regions", 3, func(t *testing.T, s settledShard) {
		s.network.SetDefaultLatency(15 * time.Millisecond)
		s.crash(s.byRole[1])
		key := s.keyInShard(1, 0)
		var wg sync.WaitGroup
		for range 4000 {
			wg.Go(func() { s.put(1, key, nil) })
			time.Sleep(5 * time.Millisecond)
		}
		wg.Wait()
		s.crash(s.byRole[0])
		s.start(s.byRole[1])
		took := s.timePut()
		if took > 1200*time.Millisecond {
			t.Errorf("the next put took %v, want at most 1.2 s", took)
		}
	})
}

// TestIdleLeaderStepsDown: a leader that cannot reach its successor learns the newer term from a follower, without a write.
func TestIdleLeaderStepsDown(t *testing.T) {
	withSettledShard(t, "partial partition", 3, func(t *testing.T, s settledShard) {
		s.network.Partition(s.byRole[:1], s.byRole[1:2])
		successor, _ := s.nodes[s.byRole[1]].Replica(1)
		if err := successor.Group().Campaign(); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		if !successor.IsLeader() {
			t.Fatal("the successor was not elected")
		}
		if s.lead.IsLeader() {
			t.Error("the deposed leader still leads after a second")
		}
	})
}
