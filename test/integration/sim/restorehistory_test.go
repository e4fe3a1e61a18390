package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/queue"
)

// A full restore does not discard a history that has a newer write, even if only its value has outlasted a compaction.
func TestRestoreKeepsNewerHistory(t *testing.T) {
	job := queue.PrefixOf("jobs").Key(queue.Waiting, queue.Position(0, 1, 1))
	for _, key := range []string{"newer", job} {
		for _, compacted := range []bool{false, true} {
			withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
				ctx, store := t.Context(), archive.New(archive.FolderStore(t.TempDir()))
				put(t, cl, "old", "v")
				base := backUp(t, cl, store)
				put(t, cl, key, "v")
				time.Sleep(5 * time.Second)
				page, err := cl.RangePage(ctx, client.Limit(1))
				noError(t, err)
				readable := page.Revision
				if compacted {
					noError(t, errorOf(cl.Admin().Compact(ctx, client.Compaction{Before: readable})))
				}
				noError(t, errorOf(cl.Delete(ctx, "old")))
				noError(t, errorOf(cl.Delete(ctx, key)))

				if _, err := store.Restore(ctx, cl, base, archive.RestoreOptions{}); !errors.Is(err, archive.ErrNewerHistory) {
					t.Fatalf("%s, compacted %t: got %v, want ErrNewerHistory", key, compacted, err)
				}
				noError(t, errorOf(cl.Get(ctx, key, client.AtRevision(readable))))
				noError(t, errorOf(store.Restore(ctx, cl, base, archive.RestoreOptions{DiscardHistory: true})))
				noError(t, errorOf(cl.Get(ctx, "old")))

				// Deletions alone lose nothing.
				noError(t, errorOf(cl.Delete(ctx, "old")))
				noError(t, errorOf(store.Restore(ctx, cl, base, archive.RestoreOptions{})))
			})
		}
	}
}

// A restore gives the keys of short leases their remaining time, but omits locks and kvd's own records of sessions.
func TestRestoreKeepsShortLeases(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, store := t.Context(), archive.New(archive.FolderStore(t.TempDir()))
		deadlines := make(map[string]time.Time)
		var leases []uint64
		for _, ttl := range []time.Duration{30 * time.Second, time.Hour} {
			lease, err := cl.Grant(ctx, ttl)
			noError(t, err)
			leases = append(leases, lease)
			name := fmt.Sprintf("%x", lease)
			deadlines["service/"+ttl.String()] = time.Now().Add(ttl)
			for _, key := range []string{
				"service/" + ttl.String(), "election/" + name, queue.PrefixOf("jobs").Key(queue.Timers, name), "barrier/{b}/" + name + "-owner",
			} {
				noError(t, errorOf(cl.Put(ctx, key, nil, client.WithLease(lease), client.AllowReserved())))
			}
		}
		base := backUp(t, cl, store)
		for _, lease := range leases {
			noError(t, cl.Revoke(ctx, lease))
		}
		time.Sleep(10 * time.Second)

		result, err := store.Restore(ctx, cl, base, archive.RestoreOptions{})
		noError(t, err)
		if result.KeyCount != 2 || result.SkippedLeased != 6 {
			t.Errorf("restored %d keys and skipped %d, want 2 and 6", result.KeyCount, result.SkippedLeased)
		}
		for key, want := range deadlines {
			kv, err := cl.Get(ctx, key)
			if err != nil || kv.Expiry == nil || kv.Expiry.At.Sub(want).Abs() > 2*time.Second {
				t.Errorf("%s has the TTL %+v (%v), want it to expire at %v", key, kv.Expiry, err, want)
			}
		}
	})
}
