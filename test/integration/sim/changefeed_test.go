package sim

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// keysAtRevision is the content of a cluster at a revision.
type keysAtRevision struct {
	revision uint64
	keys     map[string]string
}

// writeRandomTxn puts and deletes keys on several shards, and returns the resulting content.
func writeRandomTxn(t *testing.T, cl *client.Client, rng *rand.Rand, before keysAtRevision) keysAtRevision {
	keys := maps.Clone(before.keys)
	var txn client.Txn
	for _, i := range rng.Perm(30)[:4] {
		key := fmt.Sprint("key", i)
		if rng.IntN(3) == 0 {
			delete(keys, key)
			txn.Then = append(txn.Then, client.OpDelete(key))
			continue
		}
		keys[key] = fmt.Sprint(rng.IntN(1000))
		txn.Then = append(txn.Then, client.OpPut(key, []byte(keys[key])))
	}

	res, err := cl.Txn(timeoutContext(t, time.Minute), txn)
	noError(t, err)
	return keysAtRevision{res.Revision, keys}
}

// checkStandbyAtCursor checks that a standby has exactly the keys that its source had at the revision of the cursor.
func checkStandbyAtCursor(t *testing.T, to *client.Client, states []keysAtRevision) {
	page, err := to.RangePage(timeoutContext(t, time.Minute), client.To("{"), client.IncludeReserved()) // without the cursors of other APIs
	noError(t, err)
	got := make(map[string]string)
	for _, kv := range page.KVs {
		got[kv.Key] = string(kv.Value)
	}
	var cursor mirror.Cursor
	noError(t, json.Unmarshal([]byte(got[mirror.CursorKey]), &cursor))
	delete(got, mirror.CursorKey)

	var want map[string]string
	for _, state := range states {
		if state.revision <= cursor.Revision {
			want = state.keys
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("standby at %+v: got %v, want %v", cursor, got, want)
	}
}

// checkArchivedStates checks that an archive restores each state.
func checkArchivedStates(t *testing.T, store *archive.Archive, cluster string, states []keysAtRevision) {
	for _, want := range states {
		base, segments, err := store.PlanRestore(t.Context(), cluster, want.revision)
		noError(t, err)
		got := make(map[string]string)
		for l, err := range store.KeysAt(t.Context(), base, segments, want.revision) {
			noError(t, err)
			got[l.Key] = string(l.Value)
		}
		if !maps.Equal(got, want.keys) {
			t.Fatalf("archive at %d: got %v, want %v", want.revision, got, want.keys)
		}
	}
}

// replaceShards adds a shard and removes the oldest one, several times.
func replaceShards(t *testing.T, cl *client.Client) {
	ctx, shards := timeoutContext(t, moveTimeout), []uint32{1, 2}
	for i := range unlessShort(6, 2) {
		change := client.ShardChange{Add: 1}
		if i%2 == 1 {
			change, shards = client.ShardChange{Remove: shards[:1]}, shards[1:]
		}
		added, _, err := cl.Admin().Reshard(ctx, change, false)
		shards = append(shards, added...)
		if err == nil {
			err = check.AwaitShards(ctx, cl, shards...)
		}
		if err != nil {
			t.Error(err)
			return
		}
		time.Sleep(time.Second)
	}
}

// TestChangeFeedDuringResharding: a backup and a mirror receive every cross-shard transaction atomically and without a gap,
// while both clusters move slots, the source is compacted, and the followers restart.
func TestChangeFeedDuringResharding(t *testing.T) {
	rng, store := seeded.Rand(t), archive.New(archive.FolderStore(t.TempDir()))
	withSettledCluster(t, Config{Shards: 2}, func(t *testing.T, east *Cluster, from *client.Client, clusterMap *client.Map) {
		west, to, _ := startWithClient(t, Config{Nodes: 1, Shards: 2})
		defer west.Close()
		states := []keysAtRevision{{put(t, from, "first", "x"), map[string]string{"first": "x"}}}
		m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{})
		defer func() { m.stop() }()
		f := startArchiveFollower(t, east.Connect("backup", client.Config{}), store)
		defer func() { f.stop() }()
		m.awaitCopied(states[0].revision)
		time.Sleep(5 * time.Second) // the base backup precedes the transactions

		var resharding sync.WaitGroup
		defer resharding.Wait()
		resharding.Go(func() { replaceShards(t, from) })
		resharding.Go(func() { replaceShards(t, to) })
		for range unlessShort(240, 80) {
			states = append(states, writeRandomTxn(t, from, rng, states[len(states)-1]))
			checkStandbyAtCursor(t, to, states)
			switch n := rng.IntN(40); {
			case n == 0:
				m.stop()
				m.start()
			case n == 1:
				f.stop()
				f.start()
			case n < 12:
				_, _ = from.Admin().Compact(t.Context(), client.Compaction{}) // may fail while slots move
			}
			time.Sleep(time.Duration(rng.IntN(60)) * time.Millisecond)
		}
		resharding.Wait()

		last := put(t, from, "last", "x")
		m.awaitCopied(last)
		compareKeys(t, from, to)
		if reports, _ := m.reportsAndError(); strings.Contains(reports, "no longer has") {
			t.Errorf("got the reports %q, want no resync", reports)
		}
		f.awaitStored(last)
		t.Logf("the backup reported %q", f.takeReports())
		checkArchivedStates(t, store, clusterMap.ClusterID, states[1:])
	})
}
