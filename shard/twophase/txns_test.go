package twophase

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

// shards are shards without Raft, each with its transactions.
type shards struct {
	*noraft.Cluster
	coordinators map[uint32]*Txns
	onStep       func(shard uint32, step string) // set before transactions begin
}

// withShards runs a test in virtual time with two shards that have leaders.
func withShards(t *testing.T, test func(t *testing.T, s *shards)) { withShardCount(t, 2, test) }

func withShardCount(t *testing.T, count int, test func(t *testing.T, s *shards)) {
	synctest.Test(t, func(t *testing.T) {
		s := &shards{coordinators: make(map[uint32]*Txns), onStep: func(uint32, string) {}}
		metrics := NewMetrics(prometheus.NewRegistry())
		s.Cluster = noraft.New(t, count, func(shard *noraft.Shard, c *fsm.Config) {
			txns := New(Config{
				Shard:      shard.ID,
				Replica:    &testReplica{Shard: shard},
				Clock:      shard.Clock(),
				Logger:     slog.New(slog.DiscardHandler),
				Metrics:    metrics,
				OnStep:     func(step string) { s.onStep(shard.ID, step) },
				Generation: func() uint64 { return 0 },
			})
			shard.Run = txns.RunAsLeader
			shard.Serve = txns.Serve
			c.OnPrepared = txns.OnPrepared
			s.coordinators[shard.ID] = txns
		})

		for id := range s.coordinators {
			s.Shard(id).Elect()
			defer s.Shard(id).Depose()
		}
		test(t, s)
	})
}

// txn returns a transaction that puts a key on each shard.
func (s *shards) txn() *Txn {
	parts := make(map[uint32]*logpb.Txn)
	for id := range s.coordinators {
		parts[id] = &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_Put{Put: &logpb.Put{Key: s.KeyOnShard(id, 0), Value: []byte("x")}}}}}
	}
	slotID := uint32(slot.Of(s.KeyOnShard(1, 0)))
	parts[1].Slot = &slotID
	return &Txn{Group: &logpb.Group{ClientId: 1, FirstRev: s.Shard(1).Clock().Now()}, Seq: 1, Slot: uint16(slotID), Parts: parts}
}

// expectDone fails unless the transaction was executed on both shards or on none, and nothing is left of it.
func (s *shards) expectDone(t *testing.T, executed bool) {
	t.Helper()
	for id := range s.coordinators {
		shard := s.Shard(id)
		if got := shard.Get(t, s.KeyOnShard(id, 0)) != ""; got != executed {
			t.Errorf("shard %d has executed its part: %v, want %v", id, got, executed)
		}
		if remaining, err := s.coordinators[id].List(t.Context()); err != nil || len(remaining) != 0 {
			t.Errorf("shard %d still has %v; %v", id, remaining, err)
		}
	}
}

// TestDeathAtEachStep: at each step of a transaction another leader takes over, while the old one briefly keeps running.
// The transaction is still executed on both shards.
func TestDeathAtEachStep(t *testing.T) {
	for _, step := range Steps {
		t.Run(step, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				var dead atomic.Bool
				s.onStep = func(shard uint32, current string) {
					if current == step && dead.CompareAndSwap(false, true) {
						go s.Shard(shard).Elect() // Elect waits for goroutines that may be blocked here
						time.Sleep(300 * time.Millisecond)
					}
				}

				txn := s.txn()
				out, err := s.coordinators[1].Execute(t.Context(), txn)
				for ; err != nil && t.Context().Err() == nil; out, err = s.coordinators[1].Execute(t.Context(), txn) {
					time.Sleep(10 * time.Millisecond) // as clients do
				}
				if err != nil || out.Code != fsm.OK {
					t.Fatal(out, err)
				}

				time.Sleep(3 * time.Second)
				if !dead.Load() {
					t.Error("the transaction never was at this step")
				}
				s.expectDone(t, true)
			})
		})
	}
}

// TestSlowCoordinator: the coordinator pauses before its decision for longer than participants wait before they inquire.
// They learn that the attempt is live, and eventually execute their parts.
func TestSlowCoordinator(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.onStep = func(_ uint32, step string) {
			if step == StepDecide {
				time.Sleep(10 * overdueAfter)
			}
		}
		if out, err := s.coordinators[1].Execute(t.Context(), s.txn()); err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}
		time.Sleep(time.Second)
		s.expectDone(t, true)
	})
}

// TestSlowParticipant: a participant needs 3 s for each log entry. It gets the decision once, and the coordinator then
// forgets the transaction.
func TestSlowParticipant(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		serve := s.Shard(2).Serve
		var decisions atomic.Int32
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			if req.GetResolve() != nil {
				decisions.Add(1)
			}
			select {
			case <-time.After(3 * time.Second):
				return serve(ctx, req)
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}

		if out, err := s.coordinators[1].Execute(t.Context(), s.txn()); err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}

		time.Sleep(10 * time.Second)
		s.expectDone(t, true)
		if n := decisions.Load(); n != 1 {
			t.Errorf("the participant got the decision %d times", n)
		}
	})
}

// TestFullParticipant: a participant has reached its limit of prepared transactions. The client gets this error, rather
// than a conflict error at its deadline.
func TestFullParticipant(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(2).Serve = func(context.Context, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			return &peerpb.ShardReply{Result: &peerpb.ShardReply_Prepare{Prepare: &peerpb.PrepareReply{Code: uint32(fsm.LimitReached)}}}, nil
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if out, err := s.coordinators[1].Execute(ctx, s.txn()); err != nil || out.Code != fsm.LimitReached {
			t.Error(out, err)
		}
	})
}

// TestUnknownIsNotAborted: an attempt whose decision may still be committed stays live, so participants are not told that
// it was aborted.
func TestUnknownIsNotAborted(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.onStep = func(_ uint32, step string) {
			if step == StepDecide {
				s.Shard(1).LoseOutcome()
			}
		}

		if _, err := s.coordinators[1].Execute(t.Context(), s.txn()); !errors.Is(err, consensus.ErrOutcomeUnknown) {
			t.Fatal(err)
		}
		if txns, err := s.coordinators[1].List(t.Context()); err != nil || len(txns) != 1 || txns[0].State != Running {
			t.Errorf("the shard that decides has %v; %v", txns, err)
		}
		time.Sleep(time.Second)
		if intents := s.Shard(2).Intents().All(); len(intents) != 1 {
			t.Errorf("the participant has %v", intents)
		}

		s.Shard(1).Elect() // the entry was lost: the new leader knows that it was not decided
		time.Sleep(time.Second)
		s.expectDone(t, false)
	})
}

// TestLeaseMovesMeanwhile: when a transaction begins, the owner slot of a lease is on the same shard as the key, and it
// moves to another shard before the key is written. The client has to look for the lease there, and does not get the
// error that it has expired.
func TestLeaseMovesMeanwhile(t *testing.T) {
	for shard, step := range map[uint32]string{1: StepDecide, 2: StepPrepare} {
		withShards(t, func(t *testing.T, s *shards) {
			home := slot.Of(s.KeyOnShard(shard, 1))
			granted, err := s.Shard(shard).Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lease{Lease: &logpb.LeaseOp{
				Op: &logpb.LeaseOp_Grant{Grant: &logpb.LeaseGrant{Slot: uint32(home), TtlMs: 60_000}},
			}}}}}, 0)
			if err != nil {
				t.Fatal(err)
			}

			s.onStep = func(currentShard uint32, currentStep string) {
				if currentShard == shard && currentStep == step {
					s.StartMove(t, shard, 3-shard, home)
				}
			}

			txn := s.txn()
			txn.Parts[shard].Then[0].GetPut().Lease = granted[0].Lease
			if out, err := s.coordinators[1].Execute(t.Context(), txn); err != nil || out.Code != fsm.WrongShard {
				t.Errorf("shard %d: %v, %v", shard, out, err)
			}
		})
	}
}

// TestLazyResolveIsConfirmedFromLog: the anchor keeps its decision until the resolve is in the participant's log.
func TestLazyResolveIsConfirmedFromLog(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.replica(2).losesLazyResolves.Store(true)
		if out, err := s.coordinators[1].Execute(t.Context(), s.txn()); err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}
		time.Sleep(time.Second)
		s.replica(2).losesLazyResolves.Store(false)
		time.Sleep(time.Second)
		s.expectDone(t, true)
	})
}

// TestOvertakenAttemptAborts: a retry commits after the first attempt has found no recorded outcome. That attempt returns the
// retry's outcome, and aborts its own parts.
func TestOvertakenAttemptAborts(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		txn := s.txn()
		var retry Result
		var retried atomic.Bool
		s.onStep = func(_ uint32, step string) {
			if step == StepBegun && retried.CompareAndSwap(false, true) {
				retry.Outcome, retry.Err = s.coordinators[1].Execute(t.Context(), txn)
				synctest.Wait() // for its resolve
			}
		}
		var commits atomic.Int32
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			for _, resolve := range req.GetResolve().GetResolves() {
				if resolve.Committed && commits.Add(1) > 1 {
					t.Error("got a second commit, want an abort")
					return new(peerpb.ShardReply), nil
				}
			}
			return s.coordinators[2].Serve(ctx, req)
		}

		// A resolver that starts after the decision may send it again.
		synctest.Wait()
		out, err := s.coordinators[1].Execute(t.Context(), txn)
		if err := errors.Join(err, retry.Err); err != nil {
			t.Fatal(err)
		}
		if got, want := out.Revision, retry.Outcome.Revision; got != want {
			t.Errorf("got revision %d, want the retry's %d", got, want)
		}
		s.expectValues(t, "x")
	})
}
