package sim

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Import rejects a version that later puts would wrap to 0, but accepts those that a backup can contain.
func TestImportLimitsVersion(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		importKey := func(key string, version uint64) error {
			return cl.Admin().Import(t.Context(), []client.KeyValue{{Key: key, CreateRevision: 1, ModRevision: 2, Version: version}})
		}

		noError(t, cl.Admin().BeginRestore(t.Context(), 2))
		noError(t, importKey("high", math.MaxInt64+1))
		if err := importKey("wraps", math.MaxUint64); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("import of version 2^64-1: got %v, want ErrInvalid", err)
		}
		noError(t, cl.Admin().FinishRestore(t.Context()))

		for _, key := range []string{"high", "wraps"} {
			put(t, cl, key, "v")
			if _, err := cl.Get(t.Context(), key); err != nil {
				t.Errorf("get after a put: got %v, want the key", err)
			}
		}
	})
}

// A key that was read from a cluster has the expiry of its lease. Import omits that with the lease, at any feature level.
func TestImportOmitsLease(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		expiry := &client.Expiry{TTL: time.Minute, At: time.Now().Add(time.Minute), Leased: true}
		kv := client.KeyValue{Key: "k", CreateRevision: 1, ModRevision: 2, Version: 2, Lease: 7, Expiry: expiry}

		noError(t, cl.Admin().BeginRestore(t.Context(), 2))
		noError(t, cl.Admin().Import(t.Context(), []client.KeyValue{kv}))
		noError(t, cl.Admin().FinishRestore(t.Context()))

		got, err := cl.Get(t.Context(), "k")
		if err != nil || got.Expiry != nil {
			t.Errorf("got %+v, %v, want a permanent key", got, err)
		}
	})
}

// Import accepts exactly the revisions and versions that 'check disk' accepts.
func TestImportAgreesWithCheckDisk(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		noError(t, cl.Admin().BeginRestore(t.Context(), 2))
		var accepted []string
		for i := range uint64(27) {
			kv := client.KeyValue{CreateRevision: i / 9, ModRevision: i / 3 % 3, Version: i % 3}
			kv.Key = fmt.Sprint(kv.CreateRevision, kv.ModRevision, kv.Version)
			if err := cl.Admin().Import(t.Context(), []client.KeyValue{kv}); !errors.Is(err, client.ErrInvalid) {
				noError(t, err)
				accepted = append(accepted, kv.Key)
			}
		}
		if want := []string{"1 1 1", "1 2 2", "2 2 1"}; !slices.Equal(accepted, want) {
			t.Errorf("Import accepted %q, want %q", accepted, want)
		}

		noError(t, cl.Admin().FinishRestore(t.Context()))
		time.Sleep(5 * time.Second)
		if checks, err := cl.Admin().CheckDisk(t.Context()); err != nil || !checks[0].OK() {
			t.Errorf("got %+v and error %v, want no faults", checks, err)
		}
	})
}
