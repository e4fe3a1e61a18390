package sim

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/corrupt"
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

// A backup remains restorable if it has versions that Import accepted up to release 1.2.0.
func TestRestoreCorrectsVersions(t *testing.T) {
	const versionOffset = 17 // in a record
	store := archive.New(archive.FolderStore(t.TempDir()))
	var manifest *archive.Manifest
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		for _, key := range []string{"created", "modified", "modified"} {
			put(t, cl, key, "v")
		}
		time.Sleep(3 * time.Second)
		c.StopNode("n1")
		db, err := bbolt.Open(c.dataFile("n1", 1), 0o600, nil)
		noError(t, err)
		for key, version := range map[string]uint64{"created": 5, "modified": 1} {
			noError(t, db.Update(func(tx *bbolt.Tx) error {
				cur := tx.Bucket([]byte("cur"))
				record := slices.Clone(cur.Get([]byte(key)))
				binary.BigEndian.PutUint64(record[versionOffset:], version)
				return cur.Put([]byte(key), corrupt.WithOtherValue([]byte(key), record, 'w'))
			}))
		}
		noError(t, db.Close())

		c.StartNode("n1")
		c.WaitReady(time.Minute, "n1")
		if kv, err := cl.Get(t.Context(), "created"); kv.Version != 5 {
			t.Fatalf("got %+v and error %v, want the planted version", kv, err)
		}
		manifest, err = store.Create(t.Context(), archive.NewClusterSource(cl), archive.CreateOptions{})
		noError(t, err)
	})

	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		_, err := store.Restore(t.Context(), cl, manifest, archive.RestoreOptions{})
		noError(t, err)
		for key, want := range map[string]uint64{"created": 1, "modified": 2} {
			if kv, err := cl.Get(t.Context(), key); kv.Version != want {
				t.Errorf("got %+v and error %v, want version %d", kv, err, want)
			}
		}
	})
}
