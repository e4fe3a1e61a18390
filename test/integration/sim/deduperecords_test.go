package sim

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestUnknownOutcomePinsFewRecords: a write that is never settled does not make the shard keep the records of its client's later
// writes, which would displace the idempotency keys of others. Its own outcome is still available.
func TestUnknownOutcomePinsFewRecords(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 1}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		put := func(ctx context.Context) error {
			_, err := cl.Put(ctx, "k", nil)
			return err
		}
		noError(t, put(f.ctx))

		ctx, cancel := context.WithCancel(f.ctx)
		time.AfterFunc(time.Millisecond, cancel) // after the request has arrived
		unknown, ok := errors.AsType[*client.OutcomeUnknownError](put(ctx))
		if !ok {
			t.Fatal("the canceled put has a known outcome")
		}

		for range 300 {
			noError(t, put(f.ctx))
		}
		if records := f.Metric(f.leaderOfShard(1), "kvd_fsm_dedupe_records", ""); records > 50 {
			t.Errorf("the shard has %v dedupe records, want at most 50", records)
		}

		_, err := unknown.Settle(f.ctx)
		noError(t, err)
	})
}
