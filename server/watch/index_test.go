package watch

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestWatchIndex compares the index with a search of all watches.
func TestWatchIndex(t *testing.T) {
	rng := seeded.Rand(t)
	key := func(most int) []byte {
		k := make([]byte, rng.IntN(most+1))
		for i := range k {
			k[i] = []byte{0, 'a', 'b', 0xff}[rng.IntN(4)]
		}
		return k
	}

	x, watches := newWatchIndex(), make(map[uint64]*watch)
	var group watcherGroup
	for id := uint64(1); id < 3000; id++ {
		w := &watch{id: id, start: key(4), wantsPuts: rng.IntN(4) > 0, withPrev: rng.IntN(100) == 0, afterRevision: uint64(max(rng.IntN(40)-30, 0))}
		w.wantsDeletes = !w.wantsPuts || rng.IntN(4) > 0
		switch rng.IntN(4) {
		case 0:
			w.end = append(bytes.Clone(w.start), 0) // the range has a single key
		case 1:
			w.end = slot.EndOfPrefix(w.start)
		case 2:
			w.end = key(4)
		}

		x.add(w)
		watches[id] = w
		if victims := slices.Collect(maps.Values(watches)); rng.IntN(3) > 0 {
			w := victims[rng.IntN(len(victims))]
			x.remove(w)
			x.remove(w)
			delete(watches, w.id)
		}

		group.reset()
		for rev := range uint64(10) {
			checkWatcherGroup(t, x, &group, watches, &store.Change{
				Version: store.Version{Key: key(2 + rng.IntN(4)), ModRevision: rev + 1}, Deleted: rng.IntN(3) == 0,
			})
		}
	}
}

func checkWatcherGroup(t *testing.T, x *watchIndex, group *watcherGroup, watches map[uint64]*watch, c *store.Change) {
	t.Helper()
	var want []uint64
	var wanted, prevWanted, prev bool
	for id, w := range watches {
		in := bytes.Compare(c.Key, w.start) >= 0 && (len(w.end) == 0 || bytes.Compare(c.Key, w.end) < 0)
		if !in || !w.wants(kindOf(c.Key, c.Deleted)) {
			continue
		}
		wanted, prevWanted = true, prevWanted || w.withPrev
		if w.afterRevision < c.ModRevision {
			want = append(want, id)
			prev = prev || w.withPrev
		}
	}

	group.setForChange(x, c)
	slices.Sort(want)
	if got := slices.Sorted(slices.Values(group.watchIDs)); !slices.Equal(got, want) || group.withPrev != prev {
		t.Fatalf("%x at %d, deleted: %v: watches %v, with the previous: %v; want %v, %v", c.Key, c.ModRevision, c.Deleted, got, group.withPrev, want, prev)
	}
	if got, gotPrev := x.wants(c.Key, c.Deleted); got != wanted || gotPrev != prevWanted {
		t.Fatalf("%x, deleted: %v: wanted: %v, with the previous: %v; want %v, %v", c.Key, c.Deleted, got, gotPrev, wanted, prevWanted)
	}
}

func BenchmarkWatchIndex(b *testing.B) {
	for _, n := range []int{1, 100, 10_000} {
		x := newWatchIndex()
		for i := range n {
			start := fmt.Appendf(nil, "key/%d", i)
			x.add(&watch{id: uint64(i), start: start, end: append(bytes.Clone(start), 0), wantsPuts: true})
		}
		b.Run(fmt.Sprintf("keys=%d", n), func(b *testing.B) {
			for b.Loop() {
				x.wants([]byte("key/77"), false)
			}
		})
	}
}

// BenchmarkEndWatchesOfOneKey ends all watches of the same key, as when a client with many of them leaves.
func BenchmarkEndWatchesOfOneKey(b *testing.B) {
	for b.Loop() {
		x := newWatchIndex()
		for range maxStreamWatches {
			x.add(&watch{start: []byte("k"), end: []byte("k\x00")})
		}
		for w := range x.all {
			x.remove(w)
		}
	}
}
