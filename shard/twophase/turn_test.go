package twophase

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latch"
)

var youngest = fsm.Age{Revision: math.MaxUint64}

// firstKeyLatch returns the latch of a young write of key 0 of a shard.
func (s *shards) firstKeyLatch(shard uint32) latch.Request {
	accesses := []conflict.Access{conflict.Key(s.KeyOnShard(shard, 0), true)}
	return latch.Request{ID: s.Shard(shard).Latches(1).NewWriteID(), Age: youngest, Accesses: accesses, Waits: true}
}

// holdFirstKey latches key 0 of a shard for some time.
func (s *shards) holdFirstKey(shard uint32, d time.Duration) {
	req := s.firstKeyLatch(shard)
	s.Shard(shard).Latches(1).Grant(req)
	time.AfterFunc(d, func() { s.Shard(shard).Latches(1).Release(req.ID) })
}

// keepBusy makes young writers take turns on key 0 of a shard, so that it is never free.
func (s *shards) keepBusy(t *testing.T, shard uint32) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for range 3 {
		writers.Go(func() {
			latches := s.Shard(shard).Latches(1)
			for req := s.firstKeyLatch(shard); ctx.Err() == nil && latches.Acquire(ctx, req) == nil; {
				time.Sleep(10 * time.Millisecond)
				latches.Release(req.ID)
			}
		})
	}
	synctest.Wait()
	return func() {
		cancel()
		writers.Wait()
	}
}

func (s *shards) latchCounts() (counts []int) {
	synctest.Wait()
	for id := range uint32(len(s.coordinators)) {
		n, _ := s.Shard(1 + id).Latches(1).Len()
		counts = append(counts, n)
	}
	return counts
}

// After a conflict, a transaction waits only if that delays no other.
func TestNextStepAfterConflict(t *testing.T) {
	for _, tc := range []struct {
		name                         string
		impatient, shares, validates bool
		want                         string
	}{
		{name: "alone", impatient: true, want: "turn"},
		{name: "commit alone", impatient: true, validates: true, want: "locked"},
		{name: "resent commit", validates: true, want: "turn"},
		{name: "patient in a batch", shares: true, want: "turn"},
		{name: "in a batch", impatient: true, shares: true, want: "send alone"},
		{name: "commit in a batch", impatient: true, shares: true, validates: true, want: "locked"},
	} {
		withShards(t, func(t *testing.T, s *shards) {
			got := "backoff"
			s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
				if req.GetTurn() != nil {
					got = "turn"
				}
				return s.coordinators[2].Serve(ctx, req)
			}
			s.holdFirstKey(2, 100*time.Millisecond)

			txn := s.txn()
			txn.Impatient, txn.SharesMessage, txn.SkipsTurn = tc.impatient, tc.shares, tc.validates
			value := ""
			switch res := s.executeBatch(t, txn)[0]; {
			case errors.Is(res.Err, ErrSendAlone):
				got = "send alone"
			case errors.Is(res.Err, latch.ErrLocked):
				got = "locked"
			default:
				expectCode(t, res, fsm.OK)
				value = "x"
			}
			if got != tc.want {
				t.Errorf("%s: got %q, want %q", tc.name, got, tc.want)
			}
			s.expectValues(t, value)
		})
	}
}

// While a transaction waits for a shard, it holds the lower ones and no higher one, not even with its client's latch.
func TestTurnTakesShardsInOrder(t *testing.T) {
	withShardCount(t, 3, func(t *testing.T, s *shards) {
		synctest.Wait() // for the resolver
		txn := s.txn()
		txn.ClientLatch = 9
		s.Shard(3).Latches(1).Grant(latch.Request{ID: latch.ID{ClientLatch: 9}, Accesses: fsm.AccessesOf(txn.Parts[3])})
		s.holdFirstKey(2, 100*time.Millisecond)

		var client sync.WaitGroup
		client.Go(func() { expectCode(t, s.executeBatch(t, txn)[0], fsm.OK) })
		if got, want := s.latchCounts(), []int{1, 2, 0}; !slices.Equal(got, want) {
			t.Errorf("got %v latches on the shards during the wait, want %v", got, want)
		}
		client.Wait()
		if got := s.latchCounts(); slices.Max(got) != 0 {
			t.Errorf("got %v latches on the shards after the commit, want none", got)
		}
	})
}

// A transaction that gives up releases its turn, and one that waits for long loses the shards that it has.
func TestTurnEnds(t *testing.T) {
	for _, timeout := range []time.Duration{timing.MinTxnLatch / 2, 3 * timing.MinTxnLatch} {
		withShards(t, func(t *testing.T, s *shards) {
			s.holdFirstKey(2, time.Minute)
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			var client sync.WaitGroup
			client.Go(func() {
				if _, err := s.coordinators[1].Execute(ctx, s.txn()); !errors.Is(err, latch.ErrLocked) {
					t.Errorf("got %v, want ErrLocked", err)
				}
			})

			time.Sleep(min(timeout, timing.MinTxnLatch))
			if got := s.latchCounts()[0]; got != 0 {
				t.Errorf("timeout %v: got %d latches on the first shard, want none", timeout, got)
			}
			client.Wait()
		})
	}
}

// A transaction gets keys that are never free, even if a round trip takes longer than its first turn lasts.
func TestTurnGrowsOnSlowNetwork(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			time.Sleep(timing.MinTxnLatch * 6 / 5)
			return s.coordinators[2].Serve(ctx, req)
		}
		stopFirst, stopSecond := s.keepBusy(t, 1), s.keepBusy(t, 2)
		expectCode(t, s.executeBatch(t, s.txn())[0], fsm.OK)
		stopFirst()
		stopSecond()
		s.expectValues(t, "x")
	})
}

// Transactions that have only their anchor's key in common share a round, unless they validate reads.
func TestAnchorKeysAreShared(t *testing.T) {
	for validates, want := range map[bool]int{false: 3, true: 1} {
		withShards(t, func(t *testing.T, s *shards) {
			rounds := s.recordRounds()
			txns := []*Txn{s.txnOn(0), s.txnOn(1), s.txnOn(2)}
			for _, txn := range txns {
				txn.ValidatesReads = validates
				txn.Parts[1].Then[0].GetPut().Key = s.KeyOnShard(1, 0)
			}
			for _, res := range s.executeBatch(t, txns...) {
				expectCode(t, res, fsm.OK)
			}
			if got := len(rounds()[0].PrepareLatches); got != want {
				t.Errorf("validates=%v: got %d prepares in the first round, want %d", validates, got, want)
			}
			s.expectValues(t, "x")
		})
	}
}

// A malformed turn is rejected, and so is a request to a sequencer, which has no known operation.
func TestMalformedTurn(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		for _, req := range []*peerpb.ShardRequest{
			{},
			{Op: &peerpb.ShardRequest_Turn{Turn: &peerpb.TurnRequest{}}},
			{Op: &peerpb.ShardRequest_Turn{Turn: &peerpb.TurnRequest{Latch: 1, Accesses: []*peerpb.LatchAccess{{Kind: 3}}}}},
		} {
			if reply, err := s.coordinators[2].Serve(t.Context(), req); err == nil {
				t.Errorf("request %v returned %v, want an error", req, reply)
			}
		}
	})
}
