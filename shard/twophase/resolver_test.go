package twophase

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// While a participant is down, the aborts for it take a bounded number of requests and goroutines (invariant 10).
func TestAbortsForDownParticipantAreBounded(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		var pending atomic.Int64
		f.setIntercept(func(ctx context.Context, shard uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
			if shard != 2 {
				return serve()
			}
			// Replica.Call retries until the leader responds.
			if req.GetResolve() != nil {
				pending.Add(1)
				defer pending.Add(-1)
			}
			<-ctx.Done()
			return nil, ctx.Err()
		})

		const txns = 3 * maxAborts
		for i := range txns {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			if _, err := f.coordinators[1].Execute(ctx, f.newTxn(i%8, 1, 2)); err == nil {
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
