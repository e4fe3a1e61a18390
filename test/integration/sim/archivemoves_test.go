package sim

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// halfOfSlots returns about half of the slots that a shard owns.
func halfOfSlots(t *testing.T, cl *client.Client, rng *rand.Rand, shard uint32) *slot.Set {
	t.Helper()
	m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	set := new(slot.Set)
	for slotID, owner := range m.Owners {
		if owner == shard && rng.IntN(2) == 0 {
			set.Add(uint16(slotID))
		}
	}
	return set
}

// movingSource is a cluster that calls move while its keys are being read.
type movingSource struct {
	archive.Source
	keysBeforeMove int // call move when this many keys were read
	move           func()
}

// Keys implements archive.Source.
func (s *movingSource) Keys(ctx context.Context, start string, revision uint64) iter.Seq2[*line.KeyVersion, error] {
	return func(yield func(*line.KeyVersion, error) bool) {
		for l, err := range s.Source.Keys(ctx, start, revision) {
			s.keysBeforeMove--
			if s.keysBeforeMove == 0 {
				s.move()
			}
			if !yield(l, err) {
				return
			}
		}
	}
}

// TestArchiveWhileSlotsMove moves slots while a base, which has all keys at one revision, is read from the cluster, and
// while changes are followed. Afterwards, the archive must have the same keys as the cluster at several revisions.
func TestArchiveWhileSlotsMove(t *testing.T) {
	rng, store := seeded.Rand(t), archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 3})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		writeVariedKeys(t, cl, rng, 400)

		archivist := c.Connect("archivist", client.Config{})
		newBase := func() *archive.Manifest {
			moving := &movingSource{
				Source:         archive.NewClusterSource(archivist),
				keysBeforeMove: 1 + rng.IntN(100),
				move: func() {
					shard := 1 + rng.Uint32N(3)
					c.MoveSlots(halfOfSlots(t, cl, rng, shard), 1+shard%3)
				},
			}
			m, err := store.Create(timeoutContext(t, time.Hour), moving, archive.CreateOptions{})
			if err != nil {
				t.Fatal(err)
			}
			if err := store.VerifyBase(t.Context(), m, nil); err != nil {
				t.Error(err)
			}
			return m
		}
		base := newBase()

		var storedUpTo uint64
		var reports []string
		var mu sync.Mutex // guards storedUpTo and reports
		ctx, stop := context.WithCancel(t.Context())
		var following sync.WaitGroup
		follower := c.Connect("follower", client.Config{})
		following.Go(func() {
			_ = store.Follow(ctx, follower, archive.FollowOptions{ // always returns ctx's error
				Location: "/archive", StoreEvery: 2 * time.Second,
				Stored: func(to uint64) { mu.Lock(); storedUpTo = to; mu.Unlock() },
				Report: func(text string) { mu.Lock(); reports = append(reports, text); mu.Unlock() },
			})
		})

		revisions := []uint64{base.Revision}
		for i := range 5 {
			writeVariedKeys(t, cl, rng, 50)
			if _, err := cl.DeleteRange(timeoutContext(t, recoverTimeout), fmt.Sprintf("key%04d", 40*i), fmt.Sprintf("key%04d", 40*i+20)); err != nil {
				t.Fatal(err)
			}
			res, err := cl.Put(timeoutContext(t, recoverTimeout), "last", fmt.Append(nil, i))
			if err != nil {
				t.Fatal(err)
			}
			revisions = append(revisions, res.Revision-1, res.Revision)
			if i%2 == 0 {
				time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
			}
			newBase()
		}

		poll.Eventually(t, 10*time.Minute, time.Second, poll.True("the archive to catch up", func() bool {
			mu.Lock()
			defer mu.Unlock()
			return storedUpTo >= slices.Max(revisions)
		}))
		stop()
		following.Wait()
		t.Logf("the follower reported %q", reports)

		if err := store.VerifySegments(t.Context(), base.Cluster); err != nil {
			t.Error(err)
		}
		for _, revision := range revisions {
			checkArchiveAtRevision(t, cl, store, base.Cluster, revision)
		}
	})
}

// checkArchiveAtRevision checks that an archive and its cluster have the same keys at a revision.
func checkArchiveAtRevision(t *testing.T, cl *client.Client, store *archive.Archive, cluster string, revision uint64) {
	t.Helper()
	m, changes, err := store.PlanRestore(t.Context(), cluster, revision)
	if err != nil {
		t.Fatal(err)
	}

	next, stop := iter.Pull2(cl.Range(timeoutContext(t, recoverTimeout), client.IncludeReserved(), client.AtRevision(revision)))
	defer stop()
	for l, err := range store.KeysAt(t.Context(), m, changes, revision) {
		if err != nil {
			t.Fatal(err)
		}
		kv, err, _ := next()
		want := client.KeyValue{Key: l.Key, Value: l.Value, CreateRevision: l.CreateRevision, ModRevision: l.ModRevision, Version: l.Version, Lease: l.Lease}
		if (l.Expiry != nil) != (kv.Expiry != nil && !kv.Expiry.Leased) {
			t.Fatalf("at %d the archive has the TTL %+v for %q, and the cluster %+v", revision, l.Expiry, l.Key, kv.Expiry)
		}
		kv.Expiry = nil // each reading differs
		if fmt.Sprint(kv) != fmt.Sprint(want) {
			t.Fatalf("at %d the archive has\n%+v, and the cluster\n%+v, %v", revision, want, kv, err)
		}
	}
	if kv, err, more := next(); more {
		t.Errorf("at %d only the cluster has %+v, %v", revision, kv, err)
	}
}

// TestArchiveWhileShardsComeAndGo adds shards while a base is read, and removes one while no follower is running.
// The cluster keeps history only as long as the archive needs it. In the end, the archive must have the correct keys
// at each revision.
func TestArchiveWhileShardsComeAndGo(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 1, Shards: 2, Retention: shortRetention})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		states, now := map[uint64]map[string]string{}, map[string]string{}
		write := func(value string) (last uint64) {
			for i := range 60 {
				key := fmt.Sprintf("%s/%d", value[:1], i)
				if i%2 == 0 {
					key = fmt.Sprint("all/", i)
				}
				last, now[key] = put(t, cl, key, value), value
			}
			states[last] = maps.Clone(now)
			return last
		}
		change := func(change client.ShardChange, want ...uint32) {
			if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), change, false); err != nil {
				t.Fatal(err)
			}
			if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, want...); err != nil {
				t.Fatal(err)
			}
			time.Sleep(unlessShort(10*time.Minute, 2*time.Minute)) // longer than history is kept
		}

		write("first")
		archivist := c.Connect("archivist", client.Config{})
		hold, err := archivist.Admin().HoldHistory(timeoutContext(t, recoverTimeout)) // keeps the history until the follower starts
		if err != nil {
			t.Fatal(err)
		}
		defer hold.Close(t.Context())
		base, err := store.Create(timeoutContext(t, time.Hour), &movingSource{
			Source:         archive.NewClusterSource(archivist),
			keysBeforeMove: 20,
			move: func() {
				write("second")
				change(client.ShardChange{Add: 2}, 1, 2, 3, 4)
			},
		}, archive.CreateOptions{})
		if err != nil {
			t.Fatal(err)
		}

		f := startArchiveFollower(t, c.Connect("follower", client.Config{}), store)
		defer func() { f.stop() }()
		f.awaitStored(write("third"))
		f.stop()
		write("fourth")
		change(client.ShardChange{Remove: []uint32{1}}, 2, 3, 4)
		f.start()
		f.awaitStored(write("sixth"))
		for _, text := range f.takeReports() {
			t.Errorf("the follower reported %q", text)
		}

		for revision, want := range states {
			m, changes, err := store.PlanRestore(t.Context(), base.Cluster, max(revision, base.Revision))
			if err != nil {
				t.Fatal(err)
			}
			got := map[string]string{}
			for l, err := range store.KeysAt(t.Context(), m, changes, max(revision, base.Revision)) {
				if err != nil {
					t.Fatal(err)
				}
				got[l.Key] = string(l.Value)
			}
			if !maps.Equal(got, want) {
				t.Errorf("at %d the archive has %d keys, which differ from the %d in the cluster", revision, len(got), len(want))
			}
		}
	})
}
