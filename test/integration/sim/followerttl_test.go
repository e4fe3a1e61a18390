package sim

import (
	"crypto/rand"
	"fmt"
	"path"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
)

// A key that gets its TTL after a base is restored, even if the follower lagged behind that base when it listed the lease, and
// the lease records before the base have been pruned.
func TestRestoreTTLAfterLaggingFollower(t *testing.T) {
	files := archive.FolderStore(t.TempDir())
	store := archive.New(files)
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, app, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
		defer east.Close()
		f := startArchiveFollower(t, east.Connect("follower", client.Config{}), store)
		f.awaitStored(put(t, app, "first", "1"))
		f.stop()

		// The backlog fills more than one segment.
		for range 60 {
			value := make([]byte, 1_000_000)
			rand.Read(value)
			put(t, app, "blob", string(value))
		}
		base, err := store.Create(ctx, archive.NewClusterSource(app), archive.CreateOptions{})
		noError(t, err)
		putLeased(t, app, "leased", month)
		coupon, err := app.Put(ctx, "coupon", []byte("1"), client.WithTTL(month))
		noError(t, err)

		f.start()
		f.awaitStored(coupon.Revision)
		f.stop()

		// Prune never counts ages from beyond this host's clock, which is decades behind the simulated cluster's.
		records, err := files.List(ctx, path.Join(base.Cluster, "leases"))
		noError(t, err)
		for _, record := range records {
			if record.Name < fmt.Sprintf("%016d", base.Revision) {
				noError(t, files.Delete(ctx, path.Join(base.Cluster, "leases", record.Name)))
			}
		}

		west, restored, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
		defer west.Close()
		base, segments, err := store.PlanRestore(ctx, base.Cluster, coupon.Revision)
		noError(t, err)
		_, err = store.Restore(ctx, restored, base, archive.RestoreOptions{Revision: coupon.Revision, Segments: segments})
		noError(t, err)
		for _, key := range []string{"coupon", "leased"} {
			if kv, err := restored.Get(ctx, key); err != nil || kv.Lease == 0 {
				t.Errorf("%s: got the lease %d and %v, want the key with its TTL", key, kv.Lease, err)
			}
		}
	})
}

// A mirror or backup in another region does not delay the source's writers, although it polls for leases and users.
func TestRemoteFollowersDelayNoWriter(t *testing.T) {
	const latency = 80 * time.Millisecond
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		east, _, _ := startWithClient(t, Config{Nodes: 1, Shards: 3})
		defer east.Close()
		west, _, _ := startWithClient(t, Config{Nodes: 1, Shards: 1})
		defer west.Close()
		to := west.EnableAccessControl(t.Context())
		root := east.EnableAccessControl(t.Context())
		app := newUser(t, east, root, "writer", client.Permission{Kind: "write"})
		remoteUser := func(name string) *client.Client {
			east.Net.SetLatency(name, "n1", latency)
			east.Net.SetLatency("n1", name, latency)
			return newUser(t, east, root, name, client.Permission{Kind: "backup"})
		}

		m := startMirror(t, remoteUser("mirror"), to, mirror.Options{Access: new(false)})
		defer m.stop()
		f := startArchiveFollower(t, remoteUser("follower"), store)
		defer f.stop()
		time.Sleep(10 * time.Second)
		putLeased(t, app, "leased", month)
		coupon, err := app.Put(t.Context(), "coupon", nil, client.WithTTL(month))
		noError(t, err)
		m.awaitCopied(coupon.Revision)
		f.awaitStored(coupon.Revision)

		latencies := make([]time.Duration, 2000)
		var writers sync.WaitGroup
		for i := range latencies {
			time.Sleep(20 * time.Millisecond)
			writers.Go(func() {
				began := time.Now()
				put(t, app, fmt.Sprint(i%500), "v")
				latencies[i] = time.Since(began)
			})
		}
		writers.Wait()
		if slowest := slices.Max(latencies); slowest >= latency {
			t.Errorf("the slowest put took %v, want less than %v", slowest, latency)
		}
	})
}
