package store

import (
	"math/bits"
	"math/rand/v2"
	"testing"
)

func entryWithRevisions(revisions []uint64) *keyEntry {
	e := new(keyEntry)
	for i, rev := range revisions {
		v := &version{record: record{modRevision: rev}, entryIndex: uint64(i + 1)}
		v.follow(e.newestVersion.Load())
		e.newestVersion.Store(v)
	}
	return e
}

// TestVisibleVersion: jumps find the same version as a linear search, even if some revisions are out of order.
func TestVisibleVersion(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	revisions := make([]uint64, 500)
	for i := range revisions {
		revisions[i] = uint64(100 + 2*i)
		if rng.IntN(50) == 0 {
			revisions[i] -= rng.Uint64N(100)
		}
	}
	e := entryWithRevisions(revisions)

	for rev := range uint64(1200) {
		index := 1 + rng.Uint64N(2*uint64(len(revisions)))
		want := e.newestVersion.Load()
		for want != nil && (want.entryIndex > index || want.modRevision > rev) {
			want = want.olderVersion
		}
		if got := e.visibleVersion(rev, index); got != want {
			t.Fatalf("at revision %d and index %d: got %+v, want %+v", rev, index, got, want)
		}
	}
}

// TestVersionJumpsAreLong: any older version of a key is a logarithmic number of steps away.
func TestVersionJumpsAreLong(t *testing.T) {
	revisions := make([]uint64, 60_000)
	for i := range revisions {
		revisions[i] = uint64(i + 1)
	}
	e := entryWithRevisions(revisions)

	maxSteps := 3 * bits.Len(uint(len(revisions)))
	for _, rev := range revisions {
		steps := 0
		for v := e.newestVersion.Load(); v.modRevision > rev && steps <= maxSteps; steps++ {
			if v.jump.modRevision > rev {
				v = v.jump
			} else {
				v = v.olderVersion
			}
		}
		if steps > maxSteps {
			t.Fatalf("revision %d takes more than %d steps", rev, maxSteps)
		}
	}
}
