package twophase

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// While a participant is down, the aborts for it take a bounded number of requests and goroutines (invariant 10).
func TestAbortsForDownParticipantAreBounded(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		var pending atomic.Int64
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			// Replica.Call retries until the leader responds.
			if req.GetResolve() != nil {
				pending.Add(1)
				defer pending.Add(-1)
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}

		const txns = 3 * maxAborts
		for i := range txns {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			if _, err := s.coordinators[1].Execute(ctx, s.txnOn(i%8)); err == nil {
				t.Fatal("a transaction has committed without its participant")
			}
			cancel()
		}

		time.Sleep(10 * abortTimeout)
		if got := pending.Load(); got > maxAborts {
			t.Errorf("got %d pending requests after %d failed transactions, want at most %d", got, txns, maxAborts)
		}
	})
}

// The queue of a stalled participant holds at most maxAborts aborts, for at most abortTimeout.
func TestQueuedAbortsAreDropped(t *testing.T) {
	for stall, want := range map[time.Duration]int64{abortTimeout / 2: maxAborts, 2 * abortTimeout: 0} {
		withShards(t, func(t *testing.T, s *shards) {
			var received atomic.Int64
			stalledUntil := time.Now().Add(stall)
			s.Shard(2).Serve = func(_ context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
				received.Add(int64(len(req.GetResolve().GetResolves())))
				time.Sleep(time.Until(stalledUntil))
				return new(peerpb.ShardReply), nil
			}
			abort := func(seq uint64) {
				id := fsm.TxnID{AnchorShard: 1, Term: 1, Seq: seq}
				s.coordinators[1].resolver.enqueue([]uint32{2}, newResolution(id.PB(), nil /* out */, new(Txn)))
			}

			// The other aborts queue behind the first.
			s.resolveEagerly()
			synctest.Wait()
			abort(1)
			synctest.Wait()
			received.Store(0)
			for i := range uint64(2 * maxAborts) {
				abort(2 + i)
			}

			time.Sleep(stall + time.Second)
			if got := received.Load(); got != want {
				t.Errorf("got %d queued aborts after a stall of %v, want %d", got, stall, want)
			}
		})
	}
}
