package sim

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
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
			time.Sleep(30 * time.Millisecond)
		}
		if records := f.Metric(f.leaderOfShard(1), "kvd_fsm_dedupe_records", ""); records > 50 {
			t.Errorf("the shard has %v dedupe records, want at most 50", records)
		}

		_, err := unknown.Settle(f.ctx)
		noError(t, err)
	})
}

// TestSettledWritesPinNoRecords: a client that settles each unknown outcome at once leaves few records.
func TestSettledWritesPinNoRecords(t *testing.T) {
	withTxnFleet(t, Config{Nodes: 3, Shards: 1}, 1, func(t *testing.T, f *txnFleet) {
		cl := f.clients[0]
		var callers sync.WaitGroup
		for i := range 64 {
			callers.Go(func() {
				for range 150 {
					if _, err := cl.Put(f.ctx, fmt.Sprint("k", i), nil); err != nil {
						t.Error(err)
					}
				}
			})
		}

		settled := 0
		for range 30 {
			time.Sleep(3 * time.Millisecond)
			ctx, cancel := context.WithCancel(f.ctx)
			time.AfterFunc(1300*time.Microsecond, cancel)
			_, err := cl.Put(ctx, "k", nil)
			if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
				_, err = unknown.Settle(f.ctx)
				noError(t, err)
				settled++
			}
		}
		callers.Wait()
		for range 3 {
			_, err := cl.Put(f.ctx, "k", nil)
			noError(t, err)
		}

		if records := f.Metric(f.leaderOfShard(1), "kvd_fsm_dedupe_records", ""); records > 200 || settled == 0 {
			t.Errorf("the shard has %v dedupe records after %d settled writes, want at most 200 after at least one", records, settled)
		}
	})
}

// TestNewClientIDNeedsNoShare: a client that changes its ID keeps working while its user has used up the share of new clients.
func TestNewClientIDNeedsNoShare(t *testing.T) {
	cfg := Config{Nodes: 3, Shards: 1, Latency: 400 * time.Microsecond, Retention: shard.DefaultRetention}
	cfg.Retention.DedupeRecords = 256
	withSettledCluster(t, cfg, func(t *testing.T, f *Cluster, _ *client.Client, _ *client.Map) {
		ctx := t.Context()
		root := f.EnableAccessControl(ctx)
		_, err := root.Admin().UpdateRole(ctx, client.RoleChange{
			Name:        "app",
			Grant:       []client.Permission{{Kind: "read"}, {Kind: "write"}, {Kind: "lock"}},
			RawPrefixes: true,
		})
		noError(t, err)
		user, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: "app", Create: true, AddRoles: []string{"app"}, Token: &client.NewToken{}})
		noError(t, err)
		cl := f.Connect("established", client.Config{Token: user.Token})
		grant := func(ctx context.Context) error {
			_, err := cl.Grant(ctx, time.Minute)
			return err
		}
		noError(t, grant(ctx))
		noError(t, grant(ctx))

		flood := f.Connect("flood", client.Config{Token: user.Token})
		for i := 0; err == nil && i < 1000; i++ {
			claimCtx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
			_, err = flood.Internal().ClaimIdempotencyKey(claimCtx, fmt.Sprint("key", i), 1)
			cancel()
		}
		if err == nil {
			t.Fatal("the flood has not used up the share")
		}
		noError(t, grant(ctx))

		canceled, cancel := context.WithCancel(ctx)
		time.AfterFunc(time.Millisecond, cancel)
		if err := grant(canceled); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatalf("got %v, want an unknown outcome", err)
		}
		for i := range 24 {
			time.Sleep(100 * time.Millisecond)
			if err := grant(ctx); err != nil {
				t.Fatalf("grant %d: %v", i, err)
			}
		}
	})
}
