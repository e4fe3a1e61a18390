package twophase

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

// testReplica adds a full disk to a shard.
type testReplica struct {
	*noraft.Shard
	diskFull          atomic.Bool
	losesLazyResolves atomic.Bool // as if its leader failed while they wait
}

func (r *testReplica) ProposeStep(ctx context.Context, g *logpb.Group, above uint64, onQueued func()) ([]fsm.Outcome, error) {
	for _, c := range g.Commands {
		writes := slices.Concat(c.GetPrepare().GetTxn().GetThen(), c.GetTxn().GetThen())
		if r.diskFull.Load() && len(writes) > 0 && writes[0].GetPut() != nil {
			return nil, errors.New("disk is full")
		}
	}
	return r.Shard.ProposeStep(ctx, g, above, onQueued)
}

func (r *testReplica) ProposeLazily(ctx context.Context, g *logpb.Group, above uint64, _ <-chan struct{}) ([]fsm.Outcome, error) {
	if r.losesLazyResolves.Load() && g.Commands[0].GetResolve() != nil {
		return nil, r.NotLeader()
	}
	return r.ProposeStep(ctx, g, above, nil /* onQueued */)
}

func (s *shards) replica(id uint32) *testReplica {
	return s.coordinators[id].cfg.Replica.(*testReplica)
}

// txnOn returns a transaction that puts key i of each shard.
func (s *shards) txnOn(i int) *Txn {
	x := s.txn()
	x.Seq += uint64(i)
	for id, part := range x.Parts {
		part.Then[0].GetPut().Key = s.KeyOnShard(id, i)
	}
	return x
}

func (s *shards) executeBatch(t *testing.T, txns ...*Txn) []Result {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	anchor := s.coordinators[1]
	return anchor.ExecuteBatch(ctx, anchor.BatchKeyOf(txns[0].Parts), txns)
}

// resolveEagerly makes the next message to shard 2 wait for the resolves in flight, as if too many lazy ones were pending.
func (s *shards) resolveEagerly() {
	v := s.coordinators[1].resolver
	v.mu.Lock()
	defer v.mu.Unlock()
	v.lazyRequests[2] = maxLazyRequests
}

// recordRounds delays each request to shard 2 by a millisecond. The result returns the rounds so far.
func (s *shards) recordRounds() func() []*peerpb.RoundRequest {
	var mu sync.Mutex
	var rounds []*peerpb.RoundRequest
	s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
		time.Sleep(time.Millisecond)
		if round := req.GetRound(); round != nil {
			mu.Lock()
			rounds = append(rounds, round)
			mu.Unlock()
		}
		return s.coordinators[2].Serve(ctx, req)
	}
	return func() []*peerpb.RoundRequest {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(rounds)
	}
}

func expectCode(t *testing.T, got Result, want fsm.Code) {
	t.Helper()
	if got.Err != nil || got.Outcome.Code != want {
		t.Errorf("got outcome %+v and error %v, want %v", got.Outcome, got.Err, want)
	}
}

// expectValues waits for cleanup. Key i must then have want[i] on both shards, and no transaction or latch may remain.
func (s *shards) expectValues(t *testing.T, want ...string) {
	t.Helper()
	time.Sleep(3 * time.Second)
	s.expectDone(t, want[0] != "")
	for id := range s.coordinators {
		for i := range want {
			if got := s.Shard(id).Get(t, s.KeyOnShard(id, i)); got != want[i] {
				t.Errorf("key %d of shard %d is %q, want %q", i, id, got, want[i])
			}
		}
		term, _ := s.Shard(id).AwaitLeadership(t.Context())
		if n, _ := s.Shard(id).Latches(term).Len(); n != 0 {
			t.Errorf("shard %d has %d latches, want none", id, n)
		}
	}
}

// Rounds require their feature level, and exclude ranges and leases.
func TestBatchKey(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		for _, c := range []struct {
			name   string
			change func(x *Txn)
			want   BatchKey
		}{
			{"two puts", func(*Txn) {}, BatchKey{[]uint32{2}}},
			{"three shards", func(x *Txn) { x.Parts[3] = &logpb.Txn{} }, BatchKey{[]uint32{2, 3}}},
			{"one shard", func(x *Txn) { delete(x.Parts, 2) }, BatchKey{}},
			{"compare", func(x *Txn) { x.Parts[2].Compares = []*logpb.Compare{{Key: []byte("k")}} }, BatchKey{[]uint32{2}}},
			{"get", func(x *Txn) { x.Parts[2].Reads = []*logpb.Read{{Key: []byte("k")}} }, BatchKey{[]uint32{2}}},
			{"TTL", func(x *Txn) { x.Parts[2].Then[0].GetPut().Ttl = &logpb.KeyTTL{} }, BatchKey{[]uint32{2}}},
			{"range", func(x *Txn) { x.Parts[2].Reads = []*logpb.Read{{Range: &logpb.Range{}}} }, BatchKey{}},
			{"lease", func(x *Txn) { x.Parts[1].Then[0].GetPut().Lease = 1 }, BatchKey{}},
		} {
			x := s.txn()
			c.change(x)
			if got := s.coordinators[1].BatchKeyOf(x.Parts); !got.Equal(c.want) {
				t.Errorf("%s: got the key %v, want %v", c.name, got, c.want)
			}
		}
	})
}

// The transactions of a batch share one round, and each gets its own outcome.
func TestRoundOutcomes(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		rounds := s.recordRounds()
		codes := []fsm.Code{fsm.OK, fsm.ElseExecuted, fsm.Fenced, fsm.OK}
		txns := []*Txn{s.txnOn(0), s.txnOn(1), s.txnOn(2), s.txnOn(3)}
		txns[1].Parts[2].Compares = []*logpb.Compare{{Key: s.KeyOnShard(2, 1), Target: &logpb.Compare_Version{Version: 7}}}
		txns[2].Parts[2].Fences = []*logpb.Fence{{Name: s.KeyOnShard(2, 2), Token: 7}}
		for i, res := range s.executeBatch(t, txns...) {
			expectCode(t, res, codes[i])
		}

		s.expectValues(t, "x", "", "", "x")
		if n := len(rounds()); n != 1 {
			t.Errorf("got %d rounds, want 1", n)
		}
	})
}

// A batch waits neither for the rounds of other batches nor for the resolves in flight.
func TestRoundsOverlap(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.recordRounds()
		s.resolveEagerly()
		var clients sync.WaitGroup
		for i := range 6 {
			clients.Go(func() {
				start := time.Now()
				expectCode(t, s.executeBatch(t, s.txnOn(i))[0], fsm.OK)
				if took := time.Since(start); took != time.Millisecond {
					t.Errorf("transaction %d took %v, want one round trip of 1ms", i, took)
				}
			})
			time.Sleep(300 * time.Microsecond)
		}
		clients.Wait()
	})
}

// A transaction that must wait for a latch leaves its batch, and delays no other.
func TestConflictLeavesBatch(t *testing.T) {
	for _, shard := range []uint32{1, 2} {
		withShards(t, func(t *testing.T, s *shards) {
			synctest.Wait() // until the resolver runs
			latches := s.Shard(shard).Latches(1)
			younger, client := latches.NewWriteID(), latch.ID{ClientLatch: 9}
			latches.Grant(latch.Request{ID: younger, Age: youngest, Accesses: []conflict.Access{conflict.Key(s.KeyOnShard(shard, 0), true)}})
			latches.Grant(latch.Request{ID: client, Accesses: []conflict.Access{conflict.Key(s.KeyOnShard(shard, 2), true)}})
			time.AfterFunc(time.Second, func() {
				got := []string{s.Shard(2).Get(t, s.KeyOnShard(2, 0)), s.Shard(2).Get(t, s.KeyOnShard(2, 1))}
				if want := []string{"", "x"}; !slices.Equal(got, want) {
					t.Errorf("while shard %d has the latch, the keys are %q, want %q", shard, got, want)
				}
				latches.Release(younger)
				latches.Release(client)
			})

			impatient := s.txnOn(2)
			impatient.Impatient, impatient.SharesMessage = true, true
			results := s.executeBatch(t, s.txnOn(0), s.txnOn(1), impatient)
			expectCode(t, results[0], fsm.OK)
			expectCode(t, results[1], fsm.OK)
			if !errors.Is(results[2].Err, latch.ErrLocked) {
				t.Errorf("the impatient transaction returned %v, want ErrLocked", results[2].Err)
			}
			s.expectValues(t, "x", "x", "")
		})
	}
}

// A transaction passes and then releases its client's latches, which unblocks the rest of its batch.
func TestBatchReleasesClientLatches(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		blocked, holder := s.txn(), s.txn()
		holder.Seq, holder.ClientLatch = 2, 9
		for id, part := range holder.Parts {
			s.Shard(id).Latches(1).Grant(latch.Request{ID: latch.ID{ClientLatch: 9}, Accesses: fsm.AccessesOf(part)})
		}
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			if req.GetPrepare() != nil && req.GetPrepare().Age.Seq == holder.Seq {
				t.Error("got an individual prepare for the holder of the latches, want it to stay in its batch")
			}
			return s.coordinators[2].Serve(ctx, req)
		}

		synctest.Wait() // until the resolver runs
		for _, res := range s.executeBatch(t, blocked, holder) {
			expectCode(t, res, fsm.OK)
		}
		s.expectValues(t, "x")
	})
}

// A batch is executed exactly once, at whichever step a leader changes.
func TestBatchSurvivesLeaderChange(t *testing.T) {
	for _, step := range Steps {
		t.Run(step, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				var changed atomic.Bool
				s.onStep = func(shard uint32, current string) {
					if current == step && changed.CompareAndSwap(false, true) {
						go s.Shard(shard).Elect()
						time.Sleep(300 * time.Millisecond)
					}
				}

				synctest.Wait() // until the resolver runs
				txns := []*Txn{s.txnOn(0), s.txnOn(1)}
				s.executeBatch(t, txns...)
				time.Sleep(time.Second)
				for _, res := range s.executeBatch(t, txns...) {
					expectCode(t, res, fsm.OK)
				}

				s.expectValues(t, "x", "x")
				if !changed.Load() {
					t.Error("the step was not reached")
				}
				if v, _, _ := s.Shard(2).Store().Get(t.Context(), s.KeyOnShard(2, 1), 0); v.Version != 1 {
					t.Errorf("the key was written %d times, want once", v.Version)
				}
			})
		})
	}
}

// Attempts whose decisions may still commit are not aborted before the next term.
func TestUnknownBatchStaysLive(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(1).LoseOutcome()
		for _, res := range s.executeBatch(t, s.txnOn(0), s.txnOn(1)) {
			if !errors.Is(res.Err, consensus.ErrOutcomeUnknown) {
				t.Errorf("got %v, want ErrOutcomeUnknown", res.Err)
			}
		}
		time.Sleep(time.Second)
		if n := len(s.Shard(2).Intents().All()); n != 2 {
			t.Errorf("the participant has %d intents, want 2", n)
		}
		s.Shard(1).Elect()
		s.expectValues(t, "", "")
	})
}

// A put that a participant's full disk rejects does not block the deletes in its round.
func TestRoundOnFullDisk(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		expectCode(t, s.executeBatch(t, s.txnOn(0))[0], fsm.OK)
		synctest.Wait() // for the resolve
		deleting := s.txnOn(0)
		deleting.Seq = 9
		for id, part := range deleting.Parts {
			part.Then[0].Op = &logpb.Write_Delete{Delete: &logpb.Delete{Key: s.KeyOnShard(id, 0)}}
		}

		s.replica(2).diskFull.Store(true)
		results := s.executeBatch(t, s.txnOn(1), deleting)
		if results[0].Err == nil {
			t.Errorf("the put returned %+v, want an error", results[0].Outcome)
		}
		expectCode(t, results[1], fsm.OK)
		s.expectValues(t, "", "")
	})
}

// A malformed round is rejected before it reaches the log.
func TestMalformedRound(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		put, _ := (&logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Put{Put: &logpb.Put{Key: s.KeyOnShard(2, 0)}}}}}).MarshalVT()
		for _, req := range []*peerpb.RoundRequest{{Prepares: []byte{0xff}}, {PrepareLatches: []uint64{0}}, {Prepares: put, PrepareLatches: []uint64{0}}} {
			if reply, err := s.coordinators[2].serveRound(t.Context(), req); err == nil {
				t.Errorf("round %v returned %v, want an error", req, reply)
			}
		}
	})
}

// If the coordinator's disk is full, a put does not keep a delete in its batch from freeing space.
func TestBatchOnFullCoordinator(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		for _, res := range s.executeBatch(t, s.txnOn(0), s.txnOn(1)) {
			expectCode(t, res, fsm.OK)
		}

		// Wait for the resolves. A delete that meets their latches leaves its batch.
		synctest.Wait()
		s.replica(1).diskFull.Store(true)
		del := s.txnOn(3)
		for id, part := range del.Parts {
			part.Then[0].Op = &logpb.Write_Delete{Delete: &logpb.Delete{Key: s.KeyOnShard(id, 1)}}
		}
		results := s.executeBatch(t, s.txnOn(2), del)
		if results[0].Err == nil {
			t.Error("the put succeeded on a full disk")
		}
		expectCode(t, results[1], fsm.OK)
		s.expectValues(t, "x", "", "")
	})
}
