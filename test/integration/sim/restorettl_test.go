package sim

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/proto/level"
)

// startAtLevel starts one node at a feature level, and stops it at the end of the test.
func startAtLevel(t *testing.T, featureLevel uint32) (*Cluster, *client.Client) {
	t.Helper()
	c, cl, _ := startWithClient(t, Config{Nodes: 1, Shards: 2, BootstrapLevel: &featureLevel})
	t.Cleanup(c.Close)
	return c, cl
}

// putTwiceWithTTL writes a key for wantExpiry.
func putTwiceWithTTL(t *testing.T, c *client.Client, key string, ttl time.Duration) client.KeyValue {
	t.Helper()
	for range 2 {
		_, err := c.Put(t.Context(), key, []byte("v"), client.WithTTL(ttl))
		noError(t, err)
	}
	kv, err := c.Get(t.Context(), key)
	noError(t, err)
	return kv
}

// slowReadStore delays each read, which widens the gaps between the steps of a restore.
type slowReadStore struct{ archive.Store }

func (s slowReadStore) Get(ctx context.Context, name string) ([]byte, error) {
	time.Sleep(3 * time.Second)
	return s.Store.Get(ctx, name)
}

// readDuringRestore reads keys until stop is called. stop fails if a key of withTTL had no TTL, or the expired key existed.
func readDuringRestore(ctx context.Context, cl *client.Client, withTTL []string, expired string) (stop func() error) {
	keys := append([]string{expired}, withTTL...)
	errs := make([]error, len(keys))
	var readers routines
	readers.begin(ctx)
	for i, key := range keys {
		readers.run(func(ctx context.Context) {
			for errs[i] == nil && sleepFor(ctx, 50*time.Millisecond) {
				switch kv, err := cl.Get(ctx, key); {
				case err != nil: // the key is missing, or the cluster is closed
				case key == expired:
					errs[i] = fmt.Errorf("a client read the expired key %q during the restore", key)
				case kv.Lease == 0:
					errs[i] = fmt.Errorf("a client read %q without its TTL during the restore", key)
				}
			}
		})
	}
	return func() error {
		readers.stop()
		return errors.Join(errs...)
	}
}

// TTLs survive a backup and restore: those in the base and in later changes, renewed ones, and those of a shared lease. No client
// sees a key without its TTL, and only granted leases are recorded.
func TestRestoreTTLs(t *testing.T) {
	files := archive.FolderStore(t.TempDir())
	synctest.Test(t, func(t *testing.T) { testRestoreTTLs(t, files) })
}

func testRestoreTTLs(t *testing.T, files archive.Store) {
	ctx, store := t.Context(), archive.New(files)
	_, from := startAtLevel(t, level.Newest)
	west, to := startAtLevel(t, level.Oldest)

	start := time.Now()
	inBase := putTwiceWithTTL(t, from, "base", month)
	renewed := putTwiceWithTTL(t, from, "renewed", time.Hour)
	shared := putLeased(t, from, "shared/1", month)
	_, err := from.Put(ctx, "shared/2", nil, client.WithLease(shared))
	noError(t, err)
	base := backUp(t, from, store)

	f := startArchiveFollower(t, from, store)
	time.Sleep(2 * time.Minute)
	later := time.Now()
	_, err = from.KeepAlive(ctx, renewed.Lease)
	noError(t, err)
	putTwiceWithTTL(t, from, "segment", month)
	last := putTwiceWithTTL(t, from, "expired", 20*time.Second).ModRevision
	f.awaitStored(last)
	f.stop()
	time.Sleep(time.Minute)

	_, segments, err := store.PlanRestore(ctx, base.Cluster, last)
	noError(t, err)
	leases, err := store.Leases(ctx, base, segments)
	noError(t, err)
	if base.Format != 2 || len(leases) != 2 {
		t.Errorf("the backup has format %d and %d leases, want format 2 with the renewed and the shared lease", base.Format, len(leases))
	}

	stopReading := readDuringRestore(ctx, west.Connect("reader", client.Config{}), []string{"base", "segment", "shared/1"}, "expired")
	done, err := archive.New(slowReadStore{files}).Restore(ctx, to, base, archive.RestoreOptions{Revision: last, Segments: segments})
	noError(t, stopReading())
	noError(t, err)
	if want := (archive.RestoreResult{KeyCount: 5, SkippedLeased: 1, Revision: last}); done != want {
		t.Errorf("restored %+v, want %+v", done, want)
	}

	wantExpiry(t, to, "base", start.Add(month))
	wantExpiry(t, to, "shared/1", start.Add(month))
	wantExpiry(t, to, "segment", later.Add(month))
	wantExpiry(t, to, "renewed", later.Add(time.Hour))
	got, err := to.GetMany(ctx, []string{"base", "shared/1", "shared/2"})
	noError(t, err)
	if first, second := got.KVs["shared/1"].Lease, got.KVs["shared/2"].Lease; first != second {
		t.Errorf("the keys of one lease have the leases %x and %x", first, second)
	}

	if revision := got.KVs["base"].ModRevision; revision != inBase.ModRevision {
		t.Errorf("a key with a TTL has revision %d, want %d", revision, inBase.ModRevision)
	}
	if granted, err := to.Leases(ctx); len(granted) != 1 {
		t.Errorf("the restore granted %+v (%v), want only the shared lease", granted, err)
	}
}

// interruptRestore backs up a cluster, and restores only its keys before "m".
func interruptRestore(t *testing.T, from, to *client.Client, store *archive.Archive, opts archive.RestoreOptions) *archive.Manifest {
	t.Helper()
	for i := range 6 { // more than one batch
		put(t, from, fmt.Sprint("m", i), strings.Repeat("x", 1_000_000))
	}
	base := backUp(t, from, store)
	time.Sleep(10 * time.Second)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	opts.Progress = func(uint64) {
		if imported, _ := archive.HasKeys(ctx, to); imported {
			cancel()
		}
	}
	if _, err := store.Restore(ctx, to, base, opts); err == nil {
		t.Fatal("the interrupted restore succeeded")
	}
	return base
}

// A restore resumes although keys have expired since it began, and these are deleted as soon as the cluster opens.
func TestRestoreResumesWhileKeysExpire(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		for _, prefix := range []string{"a/", "z/"} {
			putTwiceWithTTL(t, from, prefix+"before", 5*time.Second)
			putTwiceWithTTL(t, from, prefix+"during", 70*time.Second)
			putLeased(t, from, prefix+"leased", 70*time.Second)
		}
		base := interruptRestore(t, from, to, store, archive.RestoreOptions{})

		time.Sleep(80 * time.Second)
		done, err := store.Restore(t.Context(), to, base, archive.RestoreOptions{})
		noError(t, err)
		if done.SkippedLeased != 2 {
			t.Errorf("skipped %d keys, want the 2 that had expired when the restore began", done.SkippedLeased)
		}
		time.Sleep(time.Second)
		if count, err := to.Count(t.Context(), client.IncludeReserved()); count.Count != 6 {
			t.Errorf("a second after the restore there are %d keys (%v), want the 6 permanent ones", count.Count, err)
		}
	})
}

// Keys that an earlier attempt has imported without their TTLs get them when the restore resumes.
func TestRestoreResumesWithoutCutoff(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		_, from := startAtLevel(t, level.Newest)
		_, to := startAtLevel(t, level.Newest)
		deadline := time.Now().Add(month)
		putTwiceWithTTL(t, from, "a", month)
		putTwiceWithTTL(t, from, "expired", 5*time.Second)
		putTwiceWithTTL(t, from, "z", month)
		base := interruptRestore(t, from, to, store, archive.RestoreOptions{WithLeased: true})

		done, err := store.Restore(t.Context(), to, base, archive.RestoreOptions{})
		noError(t, err)
		if done.KeyCount != 8 || done.SkippedLeased != 1 {
			t.Errorf("restored %+v, want 8 keys and 1 skipped", done)
		}
		wantExpiry(t, to, "a", deadline)
		wantExpiry(t, to, "z", deadline)
	})
}

// A restore with users gives each TTL to its owner, who can then renew it.
func TestRestoreKeepsTTLOwner(t *testing.T) {
	dir := t.TempDir()
	store := archive.New(archive.FolderStore(dir))
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		east, _ := startAtLevel(t, level.Newest)
		root := east.EnableAccessControl(ctx)
		putTwiceWithTTL(t, newUser(t, east, root, "shop", client.Permission{Kind: "write"}, client.Permission{Kind: "read"}), "coupon", month)
		token, err := root.Admin().CreateToken(ctx, "shop", client.NewToken{})
		noError(t, err)
		base := backUp(t, root, store)
		if _, err := os.Stat(filepath.Join(dir, base.Cluster, "leases")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("got %v for the lease records, want none", err)
		}

		cfg := Config{Nodes: 1}
		initialToken := withInitialUsers(t, &cfg, true /* awaitRestore */)
		west := Start(t, cfg)
		defer west.Close()
		west.Token = initialToken
		_, err = store.Restore(ctx, west.Connect("restorer", client.Config{Restorer: true}), base, archive.RestoreOptions{Initial: true})
		noError(t, err)

		shop := west.Connect("shop", client.Config{Token: token.Token})
		kv, err := shop.Get(ctx, "coupon")
		noError(t, err)
		if _, err := shop.KeepAlive(ctx, kv.Lease); err != nil {
			t.Errorf("the owner of the TTL cannot renew it: %v", err)
		}
	})
}
