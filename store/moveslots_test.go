package store

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
)

// Revisions of the tests in this file: one a second, beginning with an hour.
const revisionsPerSecond = 1 << 22

func revisionAt(n uint64) uint64 { return (3600 + n) * revisionsPerSecond }

// storeDuringMove is a store that owns the slot of the key "{mine}", and is about to get the slot of "{theirs}".
type storeDuringMove struct {
	t   *testing.T
	cfg Config
	*Store
}

func newStoreDuringMove(t *testing.T) *storeDuringMove {
	cfg := testConfig(t.TempDir())
	m := &storeDuringMove{t, cfg, mustOpen(t, cfg)}
	t.Cleanup(func() { m.Close() })
	m.apply(1, func(b *Batch) error {
		b.SetSlots(*slot.SetOf(slot.Of([]byte("{mine}"))), 0)
		_, _, err := b.Put(revisionAt(1), []byte("{mine}"), []byte("m"), 0)
		return err
	})
	return m
}

// apply applies an entry at the given second.
func (m *storeDuringMove) apply(second uint64, fn func(b *Batch) error) {
	m.t.Helper()
	b := m.Begin(m.AppliedIndex()+1, 1)
	if err := fn(b); err != nil {
		m.t.Fatal(err)
	}
	b.Commit(revisionAt(second))
	if err := m.Err(); err != nil {
		m.t.Fatal(err)
	}
}

// runInMemoryAndFile calls fn three times: with the data in memory, in the file, and in the file after the store was
// opened again.
func (m *storeDuringMove) runInMemoryAndFile(fn func()) {
	m.t.Helper()
	fn()
	mustCheckpoint(m.t, m.Store)
	mustBeIntact(m.t, m.Store)
	fn()
	if err := m.Close(); err != nil {
		m.t.Fatal(err)
	}
	m.Store = mustOpen(m.t, m.cfg)
	fn()
}

// wantVisible compares the keys and changes that a reader of some slots sees with those wanted. A deletion is written
// as "key-".
func (m *storeDuringMove) wantVisible(slots *slot.Set, wantKeys, wantChanges string) {
	m.t.Helper()
	page, err := m.Range(m.t.Context(), RangeOptions{Slots: slots})
	count, countErr := m.Range(m.t.Context(), RangeOptions{Slots: slots, CountOnly: true})
	changes, changesErr := m.Changes(m.t.Context(), ChangesOptions{
		AfterRevision: m.State().CompactedRevision,
		Slots:         slots,
		Select:        func([]byte, bool) (bool, bool) { return true, false },
	})
	if err := errors.Join(err, countErr, changesErr); err != nil {
		m.t.Fatal(err)
	}

	var keys, changed []string
	for _, v := range page.Versions {
		keys = append(keys, fmt.Sprintf("%s=%s", v.Key, v.Value))
	}
	for _, c := range changes.Changes {
		mark := "=" + string(c.Value)
		if c.Deleted {
			mark = "-"
		}
		changed = append(changed, string(c.Key)+mark)
	}

	if got := fmt.Sprint(keys); got != wantKeys || count.Count != len(keys) {
		m.t.Errorf("keys %s, and a count of %d; want %s", got, count.Count, wantKeys)
	}
	if got := fmt.Sprint(changed); got != wantChanges {
		m.t.Errorf("changes %s; want %s", got, wantChanges)
	}
}

// TestUnownedKeysAreHidden: readers do not see the keys that another shard hands over until the shard owns their slot. Then
// the keys have their revisions, their lease and their history. When the slot leaves, readers no longer see its keys.
func TestUnownedKeysAreHidden(t *testing.T) {
	m := newStoreDuringMove(t)
	owned, incoming := slot.SetOf(slot.Of([]byte("{mine}"))), slot.SetOf(slot.Of([]byte("{theirs}")))
	key := []byte("{theirs}")
	first := Version{Key: key, Value: []byte("1"), CreateRevision: revisionAt(2), ModRevision: revisionAt(2), Version: 1, Lease: 7}
	second := Version{Key: key, Value: []byte("2"), CreateRevision: revisionAt(2), ModRevision: revisionAt(3), Version: 2, Lease: 8}
	gone := Version{Key: []byte("{theirs}gone"), ModRevision: revisionAt(4)}

	m.apply(10, func(b *Batch) error {
		return errors.Join(b.CopyVersion(KeyVersion{Version: first}), b.CopyVersion(KeyVersion{Version: second}),
			b.CopyVersion(KeyVersion{Version: gone, Deleted: true}), // deletes a key that does not exist
			b.CopyVersion(KeyVersion{Version: second}), b.CopyVersion(KeyVersion{Version: first}))
	})
	m.runInMemoryAndFile(func() {
		m.wantVisible(nil, "[{mine}=m]", "[{mine}=m]")
		m.wantVisible(incoming, "[{theirs}=2]", "[{theirs}=1 {theirs}=2]")
		m.wantVisible(slot.FullSet(), "[{mine}=m {theirs}=2]", "[{mine}=m {theirs}=1 {theirs}=2]")
		if changed, err := m.AnyChanged(t.Context(), revisionAt(1), func([]byte) bool { return true }); changed || err != nil {
			t.Errorf("a change above that of {mine}: %v, %v", changed, err)
		}
	})

	union := *owned
	union.Union(incoming)
	m.apply(11, func(b *Batch) error { b.SetSlots(union, revisionAt(11)); return nil })
	m.runInMemoryAndFile(func() {
		m.wantVisible(nil, "[{mine}=m {theirs}=2]", "[{mine}=m {theirs}=1 {theirs}=2]")
		for rev, want := range map[uint64]Version{revisionAt(2): first, 0: second} {
			if got, ok, err := m.Get(t.Context(), key, rev); err != nil || !ok || !sameVersion(got, want) {
				t.Errorf("at %d: %+v, %v, %v; want %+v", rev, got, ok, err, want)
			}
		}
	})

	m.apply(12, func(b *Batch) error { b.SetSlots(*incoming, revisionAt(12)); return nil })
	m.runInMemoryAndFile(func() { m.wantVisible(nil, "[{theirs}=2]", "[{theirs}=1 {theirs}=2]") })
}

// TestForget: keys in a slot that has left are removed without a trace. The slot can come back with revisions that the
// store once had.
func TestForget(t *testing.T) {
	m := newStoreDuringMove(t)
	incoming := slot.SetOf(slot.Of([]byte("{theirs}")))
	version := func(second, n uint64) Version {
		return Version{Key: []byte("{theirs}"), Value: fmt.Append(nil, n), CreateRevision: revisionAt(2), ModRevision: revisionAt(second), Version: n}
	}
	copies := func(b *Batch, versions ...Version) (err error) {
		for _, v := range versions {
			err = errors.Join(err, b.CopyVersion(KeyVersion{Version: v}))
		}
		return err
	}

	for round, saved := range []bool{false, true} {
		second := uint64(100 * (round + 1))
		m.apply(second, func(b *Batch) error { return copies(b, version(2, 1), version(3, 2)) })
		if saved {
			mustCheckpoint(t, m.Store)
		}
		if compacted := m.State().CompactedRevision; HistoryDropped(revisionAt(3), compacted) != (round > 0) {
			t.Fatalf("revision %d has passed with history since %d: %v", revisionAt(3), compacted, round == 0)
		}

		m.apply(second+1, func(b *Batch) error {
			b.SetCompactedRevision(revisionAt(40))
			return errors.Join(b.Forget([]byte("{theirs}")), b.Forget([]byte("{theirs}never")))
		})
		m.runInMemoryAndFile(func() {
			m.wantVisible(incoming, "[]", "[]")
			if v, ok, err := m.Get(t.Context(), []byte("{theirs}"), 0); ok || err != nil {
				t.Errorf("a forgotten key: %+v, %v", v, err)
			}
			if s := m.Stats(); s.Keys != 1 || s.Bytes != uint64(len("{mine}m")) {
				t.Errorf("%d keys of %d bytes are left", s.Keys, s.Bytes)
			}
		})
	}

	m.apply(300, func(b *Batch) error { return copies(b, version(2, 1), version(3, 2), version(50, 3)) })
	m.runInMemoryAndFile(func() {
		m.wantVisible(incoming, "[{theirs}=3]", "[{theirs}=3]")
		history, more, err := m.History(t.Context(), []byte("{theirs}"), 0, 10, 1000)
		if len(history) != 2 || more || err != nil || !slices.Equal(history[1].Value, []byte("2")) {
			t.Errorf("history %+v, %v, %v", history, more, err)
		}
	})
}

// TestCheckAfterForget: a check counts keys for quotas correctly if their slot has come back since the last checkpoint.
func TestCheckAfterForget(t *testing.T) {
	m := newStoreDuringMove(t)
	movedKeys := []string{"{theirs}", "{theirs}deleted"}
	copies := func(b *Batch, keys []string) (err error) {
		for _, key := range keys {
			v := Version{Key: []byte(key), Value: []byte("v"), CreateRevision: revisionAt(2), ModRevision: revisionAt(2), Version: 1}
			err = errors.Join(err, b.CopyVersion(KeyVersion{Version: v}))
		}
		return err
	}

	m.apply(10, func(b *Batch) error { return copies(b, movedKeys) })
	mustCheckpoint(t, m.Store)
	m.apply(50, func(b *Batch) error {
		b.SetCompactedRevision(revisionAt(40))
		return errors.Join(b.Forget([]byte(movedKeys[0])), b.Forget([]byte(movedKeys[1])))
	})
	m.apply(51, func(b *Batch) error {
		b.SetSlots(*slot.FullSet(), revisionAt(51))
		return copies(b, movedKeys[:1])
	})

	prefixes := Prefixes{[]byte("{theirs}")}
	for range 2 { // the first call counts the keys
		if got, err := m.Usage(t.Context(), prefixes); err != nil || got[0] != (PrefixUsage{Keys: 1, Bytes: uint64(len("{theirs}v"))}) {
			t.Fatalf("usage %+v, %v", got, err)
		}
	}
	mustBeIntact(t, m.Store)
}

// TestForgetTooEarly: a key cannot be forgotten while older versions of it are in segments that can still be read.
func TestForgetTooEarly(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.OnFailure = func(error) {}
	s := mustOpen(t, cfg)
	defer s.Close()
	b := s.Begin(1, 1)
	if _, _, err := b.Put(revisionAt(1), []byte("k"), nil, 0); err != nil {
		t.Fatal(err)
	}
	b.SetCompactedRevision(revisionAt(2))
	if err := b.Forget([]byte("k")); !errors.Is(err, ErrOutOfOrder) {
		t.Errorf("%v, want %v", err, ErrOutOfOrder)
	}
}
