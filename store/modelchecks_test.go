package store

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sort"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
)

// checkReads compares some reads with the model, at random revisions.
func (w *randomWriter) checkReads(t testing.TB, s *Store, rng *rand.Rand, n int) {
	t.Helper()
	m := w.model
	for range n {
		rev := uint64(0)
		if rng.IntN(2) == 0 && m.revision > m.compactedRevision {
			rev = m.compactedRevision + rng.Uint64N(m.revision-m.compactedRevision+1)
		}
		if rev == 0 && m.compactedRevision > m.revision {
			continue
		}

		key := randomKey(rng, w.keyCount)
		want, exists := m.versionAt(string(key), firstNonZero(rev, m.revision))
		got, ok, err := s.Get(t.Context(), key, rev)
		if err != nil || ok != exists || (ok && !sameVersion(got, want)) {
			t.Fatalf("Get(%x, %d) = %+v, %v, %v; want %+v, %v", key, rev, got, ok, err, want, exists)
		}
		w.checkRange(t, s, rng, rev)
		w.checkChanged(t, s, rng, firstNonZero(rev, m.revision))
		w.checkChanges(t, s, rng, firstNonZero(rev, m.revision))
		w.checkHistory(t, s, key, rev)
	}

	w.checkUsage(t, s, rng)
	if m.compactedRevision > 1 {
		if _, _, err := s.Get(t.Context(), []byte("a"), m.compactedRevision-1); !isCompacted(err, m.compactedRevision) {
			t.Fatalf("Get below CompactedRevision: %v", err)
		}
		none := func([]byte, bool) (bool, bool) { return false, false }
		oldest := m.compactedRevision
		if s.LayoutRevision() > oldest { // moved slots may lack the deletions at that revision
			oldest++
		}
		if _, err := s.Changes(context.Background(), ChangesOptions{AfterRevision: oldest - 2, Select: none}); !isCompacted(err, oldest) {
			t.Fatalf("Changes from below CompactedRevision: %v", err)
		}
	}
}

func firstNonZero(a, b uint64) uint64 {
	if a != 0 {
		return a
	}
	return b
}

func isCompacted(err error, oldest uint64) bool {
	var c *CompactedError
	return errors.As(err, &c) && c.OldestRevision == oldest
}

// checkHistory reads all versions of a key, from the newest to the oldest. A tombstone may be missing if the versions
// before it can no longer be read.
func (w *randomWriter) checkHistory(t testing.TB, s *Store, key []byte, from uint64) {
	t.Helper()
	var want []modelVersion
	versions, below := w.model.keys[string(key)], firstNonZero(from, latestRevision)
	for i := len(versions) - 1; i >= 0 && below >= w.model.compactedRevision; i-- {
		if versions[i].ModRevision <= below {
			want = append(want, versions[i])
			below = versions[i].ModRevision - 1
		}
	}

	gone := func(v modelVersion) bool { return v.deleted && v.ModRevision < w.model.compactedRevision }
	got, more, err := s.History(t.Context(), key, from, len(versions)+2, 1<<30)
	if n := len(got); n == len(want)-1 && gone(want[n]) {
		want = want[:n]
	}
	unread := func(v KeyVersion) bool { return v.Deleted && v.ModRevision < w.model.compactedRevision }
	kept := got
	if n := len(got); n == len(want)+1 && unread(got[n-1]) {
		kept = got[:n-1] // a tombstone from before the slot left and was purged
	}
	same := slices.EqualFunc(kept, want, func(g KeyVersion, w modelVersion) bool {
		return g.Deleted == w.deleted && g.ModRevision == w.ModRevision && (w.deleted || sameVersion(g.Version, w.Version))
	})
	if err != nil || more || !same {
		t.Fatalf("History(%x, %d) = %+v, %v, %v; want %+v", key, from, got, more, err, want)
	}

	few, more, err := s.History(t.Context(), key, from, 1, 1<<30)
	if err == nil && len(few) < len(got) && unread(got[0]) { // a checkpoint may have dropped the tombstone since
		got, _, err = s.History(t.Context(), key, from, len(versions)+2, 1<<30)
	}
	if err != nil || len(few) != min(1, len(got)) || more != (len(few) == 1) {
		t.Fatalf("History(%x, %d) of one: %+v, %v, %v", key, from, few, more, err)
	}
}

// checkChanged calls AnyChanged for one key and for a range.
func (w *randomWriter) checkChanged(t testing.TB, s *Store, rng *rand.Rand, rev uint64) {
	t.Helper()
	start, end := randomKey(rng, w.keyCount), randomKey(rng, w.keyCount)
	if rng.IntN(3) == 0 {
		end = append(bytes.Clone(start), 0)
	}
	in := func(key []byte) bool { return bytes.Compare(key, start) >= 0 && bytes.Compare(key, end) < 0 }

	want := false
	for key, versions := range w.model.keys {
		want = want ||
			(in([]byte(key)) && w.model.isVisible([]byte(key), nil) && slices.ContainsFunc(versions, func(v modelVersion) bool { return v.ModRevision > rev }))
	}
	if got, err := s.AnyChanged(context.Background(), rev, in); err != nil || got != want {
		t.Fatalf("AnyChanged in [%x, %x) above %d: %v, %v; want %v", start, end, rev, got, err, want)
	}
}

// checkChanges reads the changes in a range of keys above a revision.
func (w *randomWriter) checkChanges(t testing.TB, s *Store, rng *rand.Rand, after uint64) {
	t.Helper()
	m := w.model
	start, end := randomKey(rng, w.keyCount), randomKey(rng, w.keyCount)
	deletions := rng.IntN(3) > 0
	prev := rng.IntN(2) == 0
	slots := randomSlots(rng)
	upTo := m.revision
	if rng.IntN(3) == 0 {
		upTo = max(after, 1) + rng.Uint64N(m.revision+1)
	}
	wanted := func(key []byte, deleted bool) bool {
		return bytes.Compare(key, start) >= 0 && bytes.Compare(key, end) < 0 && (deletions || !deleted)
	}

	var want []Change
	for key, versions := range m.keys {
		for i, v := range versions {
			if v.ModRevision <= after || v.ModRevision > upTo || !wanted([]byte(key), v.deleted) || !m.isVisible([]byte(key), slots) {
				continue
			}
			c := Change{Version: v.Version, Deleted: v.deleted}
			c.Key = []byte(key)
			if prev && i > 0 && !versions[i-1].deleted && v.ModRevision > m.compactedRevision {
				c.PrevVersion = versions[i-1].Version
			}
			want = append(want, c)
		}
	}
	sort.Slice(want, func(i, j int) bool {
		if want[i].ModRevision == want[j].ModRevision {
			return bytes.Compare(want[i].Key, want[j].Key) < 0
		}
		return want[i].ModRevision < want[j].ModRevision
	})

	o := ChangesOptions{
		AfterRevision: after,
		UpToRevision:  upTo,
		Limit:         rng.IntN(10),
		MaxBytes:      rng.IntN(100),
		Slots:         slots,
		Select:        func(key []byte, deleted bool) (bool, bool) { return wanted(key, deleted), prev },
	}
	for page := (Changes{More: true}); page.More; o.AfterRevision = page.UpToRevision {
		var err error
		page, err = s.Changes(context.Background(), o)
		if err != nil {
			t.Fatalf("Changes above %d: %v", o.AfterRevision, err)
		}
		if page.More && (page.UpToRevision <= o.AfterRevision || len(page.Changes) == 0) {
			t.Fatalf("Changes above %d: %d up to %d, and more", o.AfterRevision, len(page.Changes), page.UpToRevision)
		}

		for _, got := range page.Changes {
			if len(want) == 0 {
				t.Fatalf("Changes above %d: %+v, and none is left", o.AfterRevision, got)
			}
			if !sameVersion(got.Version, want[0].Version) || got.Deleted != want[0].Deleted || !sameVersion(got.PrevVersion, want[0].PrevVersion) {
				t.Fatalf("Changes above %d: %+v; want %+v", o.AfterRevision, got, want[0])
			}
			want = want[1:]
		}
		if rng.IntN(2) == 0 {
			o.Buffer = page.Changes
		}
		if len(want) > 0 && want[0].ModRevision <= page.UpToRevision {
			t.Fatalf("Changes above %d up to %d: without %+v", o.AfterRevision, page.UpToRevision, want[0])
		}
	}

	if end := max(after, min(upTo, m.revision)); o.AfterRevision != end || len(want) > 0 {
		t.Fatalf("Changes above %d ended at %d, want %d, without %d", after, o.AfterRevision, end, len(want))
	}
}

// randomSlots returns the slots for a read. In most cases that is nil, which selects the shard's own slots.
func randomSlots(rng *rand.Rand) *slot.Set {
	return []*slot.Set{nil, nil, movingSlots, slot.FullSet()}[rng.IntN(4)]
}

// checkUsage compares the usage of some prefixes, which are mostly the same as before.
func (w *randomWriter) checkUsage(t testing.TB, s *Store, rng *rand.Rand) {
	t.Helper()
	prefixes := Prefixes{{0}, {'a'}, {'a', 'a'}, {'a', 'a', 0xFF}, {'b'}, {0xFF}}
	if rng.IntN(4) == 0 {
		prefixes = slices.Delete(prefixes, 1, 3)
	}

	var got []PrefixUsage
	for counting := true; counting; {
		var err error
		got, err = s.Usage(context.Background(), prefixes)
		if err != nil {
			t.Fatal(err)
		}
		counting = slices.ContainsFunc(got, func(u PrefixUsage) bool { return u.Incomplete })
	}

	want := make([]PrefixUsage, len(prefixes))
	for _, v := range w.model.liveVersions(nil, nil, latestRevision, false) {
		for i, prefix := range prefixes {
			if bytes.HasPrefix(v.Key, prefix) && w.model.isVisible(v.Key, nil) {
				want[i].Keys++
				want[i].Bytes += uint64(len(v.Key) + len(v.Value))
			}
		}
	}
	if !slices.Equal(got, want) {
		t.Fatalf("Usage(%q) = %+v, want %+v", prefixes, got, want)
	}
}

func (w *randomWriter) checkRange(t testing.TB, s *Store, rng *rand.Rand, rev uint64) {
	t.Helper()
	o := RangeOptions{
		Revision:  rev,
		Limit:     rng.IntN(8),
		Reverse:   rng.IntN(2) == 0,
		KeysOnly:  rng.IntN(4) == 0,
		CountOnly: rng.IntN(4) == 0,
		Slots:     randomSlots(rng),
	}
	if rng.IntN(3) > 0 {
		o.Start = randomKey(rng, w.keyCount)
	}
	if rng.IntN(3) > 0 {
		o.End = randomKey(rng, w.keyCount)
	}
	if rng.IntN(4) == 0 {
		o.MaxBytes = 1 + rng.IntN(500)
	}

	want := slices.DeleteFunc(w.model.liveVersions(o.Start, o.End, firstNonZero(rev, w.model.revision), o.Reverse), func(v Version) bool {
		return !w.model.isVisible(v.Key, o.Slots)
	})
	var got []Version
	count := 0
	first := o

	for {
		p, err := s.Range(context.Background(), o)
		if err != nil {
			t.Fatalf("Range(%+v): %v", o, err)
		}
		got = append(got, p.Versions...)
		count += p.Count
		if !p.More {
			break
		}
		if p.Count == 0 {
			t.Fatalf("Range(%+v): an empty page with more to come", o)
		}
		o.Revision = p.Revision
		if o.Reverse {
			o.End = p.Next
		} else {
			o.Start = p.Next
		}
	}

	if count != len(want) || (!o.CountOnly && len(got) != len(want)) {
		t.Fatalf("Range(%+v): %d keys, want %d", first, count, len(want))
	}
	if o.Slots == nil {
		if n, err := s.Count(context.Background(), KeyRange{Start: first.Start, End: first.End}, rev); err != nil || n != uint64(len(want)) {
			t.Fatalf("Count(%x, %x, %d) = %d, %v; want %d", first.Start, first.End, rev, n, err, len(want))
		}
	}
	for i, v := range got {
		if o.KeysOnly {
			want[i].Value = nil
		}
		if !sameVersion(v, want[i]) {
			t.Fatalf("Range(%+v)[%d] = %+v, want %+v", first, i, v, want[i])
		}
	}
}

// checkState compares counters and other numbers of the state.
func (w *randomWriter) checkState(t testing.TB, s *Store) {
	t.Helper()
	m := w.model
	st := s.State()
	if st.AppliedIndex != m.index || st.Revision != m.revision || st.CompactedRevision != m.compactedRevision {
		t.Fatalf("state %+v; want index %d, revision %d, keep since %d", st, m.index, m.revision, m.compactedRevision)
	}
	var size uint64
	live := m.liveVersions(nil, nil, latestRevision, false)
	for _, v := range live {
		size += uint64(len(v.Key) + len(v.Value))
	}
	if got := s.Stats(); got.Keys != uint64(len(live)) || got.Bytes != size {
		t.Fatalf("stats %+v; want %d keys, %d bytes", got, len(live), size)
	}
}
