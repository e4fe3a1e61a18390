package nodelog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// TestDecodedRunsAreDropped: entries that were read from disk do not stay in memory once reads
// have stopped.
func TestDecodedRunsAreDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openLog(t, Config{Dir: t.TempDir(), withoutCleaner: true})
		g := l.Shard(1)
		if err := g.StoreLog(&raft.Log{Index: 1, Data: make([]byte, 1<<20)}); err != nil {
			t.Fatal(err)
		}
		if err := g.GetLog(1, new(raft.Log)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * decodedRunTTL)
		synctest.Wait()
		g.mu.Lock()
		defer g.mu.Unlock()
		if len(g.decodedRuns) > 0 {
			t.Errorf("%d readings are kept", len(g.decodedRuns))
		}
	})
}

// TestLargeEntriesAreReadOnce: for each append to a slow follower, Raft reads more entries than
// the append carries. The rest are not read from disk again for the next append.
func TestLargeEntriesAreReadOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const entries, window, carried = 200, 64, 8
		l := openLog(t, Config{Dir: t.TempDir()})
		g := l.Shard(1)
		for i := range uint64(entries) {
			if err := g.StoreLog(&raft.Log{Index: i + 1, Data: make([]byte, 512<<10)}); err != nil {
				t.Fatal(err)
			}
		}

		read := 0
		known := map[*byte]bool{}
		for from := uint64(1); from+window <= entries; from += carried {
			for i := range uint64(window) {
				var e raft.Log
				if err := g.GetLog(from+i, &e); err != nil || e.Index != from+i {
					t.Fatalf("entry %d: %d, %v", from+i, e.Index, err)
				}
				if !known[&e.Data[0]] {
					known[&e.Data[0]] = true
					read++
				}
			}
		}
		if read > entries {
			t.Errorf("%d entries were read %d times", entries, read)
		}

		g.dropDecodedRuns()
		if kept := l.decodedBytes.Load(); kept != 0 {
			t.Errorf("%d bytes count when nothing is kept", kept)
		}
	})
}
