package store

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/proto/slot"
)

// TestChangesPageSizeWithPrevVersions: replaced versions count for the size of a page, and their size is limited for
// each revision.
func TestChangesPageSizeWithPrevVersions(t *testing.T) {
	const keys, size = 100, 64 << 10
	s := mustOpen(t, testConfig(t.TempDir()))
	t.Cleanup(func() { s.Close() })

	rev := uint64(1000)
	value := make([]byte, size)
	write := func(apply func(b *Batch, key []byte) error) {
		t.Helper()
		b := s.Begin(s.AppliedIndex()+1, 1)
		for i := range keys {
			if err := apply(b, fmt.Appendf(nil, "%04d", i)); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(rev)
	}
	put := func(b *Batch, key []byte) error {
		rev++
		_, _, err := b.Put(rev, key, value, 0)
		return err
	}

	write(put)
	written := rev
	write(func(b *Batch, key []byte) error {
		rev++
		_, _, err := b.Delete(rev, key)
		return err
	})
	deleted := rev
	write(put)
	rewritten := rev
	rev++
	write(func(b *Batch, key []byte) error {
		_, _, err := b.Delete(rev, key)
		return err
	})

	o := ChangesOptions{AfterRevision: written, UpToRevision: deleted, MaxBytes: 4 * size, Select: func([]byte, bool) (bool, bool) { return true, true }}
	next := func() Changes {
		t.Helper()
		page, err := s.Changes(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		o.AfterRevision = page.UpToRevision
		return page
	}

	seen := 0
	for page := (Changes{More: true}); page.More; {
		page = next()
		if n := len(page.Changes); n > 4 {
			t.Fatalf("%d changes with %d bytes of PrevVersion each in a page of %d", n, size, o.MaxBytes)
		}
		for _, c := range page.Changes {
			if len(c.PrevVersion.Value) != size || c.ModRevision != written+uint64(seen)+1 {
				t.Fatalf("change %d is at %d, with %d bytes of PrevVersion", seen, c.ModRevision, len(c.PrevVersion.Value))
			}
			seen++
		}
	}
	if seen != keys {
		t.Fatalf("%d changes, want %d", seen, keys)
	}

	o.AfterRevision, o.UpToRevision = rewritten, 0
	page := next()
	withPrev := 0
	for i, c := range page.Changes {
		if len(c.PrevVersion.Value) == size {
			withPrev++
			if withPrev != i+1 {
				t.Fatalf("change %d has a PrevVersion, and %d before it have none", i, i+1-withPrev)
			}
		}
	}
	if len(page.Changes) != keys || withPrev != maxPrevBytes/size || page.More {
		t.Errorf("%d changes of one revision, %d with PrevVersion, more: %v; want %d and %d", len(page.Changes), withPrev, page.More, keys, maxPrevBytes/size)
	}
}

// TestChangesOfAnImport: an entry copies versions from a shard whose clock is ahead. The entry's own revision is higher
// than all of them. So a watch gets each version, wherever it continues and whatever a checkpoint has already moved to the
// file.
func TestChangesOfAnImport(t *testing.T) {
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	var written []uint64
	write := func(index, entryRevision uint64, revs ...uint64) {
		t.Helper()
		b := s.Begin(index, 1)
		for _, rev := range revs {
			if _, _, err := b.Put(rev, fmt.Appendf(nil, "k%d", rev), []byte("v"), 0); err != nil {
				t.Fatal(err)
			}
		}
		b.Commit(entryRevision)
		written = append(written, revs...)
		slices.Sort(written)
	}

	watch := func(phase string) {
		t.Helper()
		for position := uint64(80); position < 220; position += 5 {
			page, err := s.Changes(t.Context(), ChangesOptions{AfterRevision: position, Select: func([]byte, bool) (bool, bool) { return true, false }})
			if err != nil {
				t.Fatal(err)
			}
			want := slices.DeleteFunc(slices.Clone(written), func(rev uint64) bool { return rev <= position })
			if !slices.EqualFunc(page.Changes, want, func(c Change, rev uint64) bool { return c.ModRevision == rev }) {
				t.Errorf("%s a watch at %d gets %+v, want %v", phase, position, page.Changes, want)
			}
		}
	}

	write(1, 100, 90, 100)
	mustCheckpoint(t, s)
	write(2, 200, 95, 120, 150)
	watch("after the import")
	mustCheckpoint(t, s)
	watch("after its checkpoint")
	write(3, 210, 210)
	watch("after another write")

	// If an entry copies versions above its own revision, the replica stops before a watch can miss anything.
	write(4, 220, 230)
	if err := s.Err(); !errors.Is(err, ErrOutOfOrder) {
		t.Errorf("an entry of revision 220 wrote at 230: %v", err)
	}
	if s.Revision() != 210 || s.AppliedIndex() != 3 {
		t.Errorf("it was applied: the store is at entry %d, revision %d", s.AppliedIndex(), s.Revision())
	}
}

// TestLateChangesInPages: while slots move here, memory has far more unordered changes than fit on a page. A page must not
// collect all of them.
func TestLateChangesInPages(t *testing.T) {
	const keys, limit = 5000, 10
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	b := s.Begin(1, 1)
	for i := range uint64(keys) {
		rev := 1 + i*7919%keys
		if err := b.CopyVersion(KeyVersion{Version: Version{Key: fmt.Appendf(nil, "%04d", i), CreateRevision: rev, ModRevision: rev, Version: 1}}); err != nil {
			t.Fatal(err)
		}
	}
	b.Commit(keys + 1)

	o := ChangesOptions{Limit: limit, Slots: slot.FullSet(), Select: func([]byte, bool) (bool, bool) { return true, false }}
	for want := uint64(1); want <= keys; {
		page, err := s.Changes(t.Context(), o)
		if err != nil || len(page.Changes) != limit || cap(page.Changes) > 10*limit {
			t.Fatalf("%d changes above %d, with space for %d: %v", len(page.Changes), o.AfterRevision, cap(page.Changes), err)
		}
		for _, c := range page.Changes {
			if c.ModRevision != want {
				t.Fatalf("change %d follows %d", c.ModRevision, want-1)
			}
			want++
		}
		o.AfterRevision = page.UpToRevision
	}
}

// TestChangesReadNearHistory: a watch that catches up reads only the history near its changes, so it does not hit a
// corrupt block in a later segment.
func TestChangesReadNearHistory(t *testing.T) {
	const count = 9
	s := mustOpen(t, testConfig(t.TempDir()))
	defer s.Close()
	revision := func(i uint64) uint64 { return i << segmentBits }
	key := []byte("key")
	for i := uint64(1); i <= count; i++ {
		b := s.Begin(i, 1)
		if _, _, err := b.Put(revision(i), key, fmt.Append(nil, i), 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(revision(i))
	}
	mustCheckpoint(t, s)

	err := s.view.Load().file.db.Update(func(tx *bbolt.Tx) error {
		return tx.Bucket(histBucket).Bucket(segmentName(count)).Put(appendHistKey(nil, key, 0), []byte("damaged")) // every search for the key finds it
	})
	if err != nil {
		t.Fatal(err)
	}
	s.view.Load().file.expireReaders()

	page, err := s.Changes(t.Context(), ChangesOptions{UpToRevision: revision(count - 2), Select: func([]byte, bool) (bool, bool) { return true, true }})
	if err != nil || len(page.Changes) != count-2 {
		t.Fatalf("%d changes: %v", len(page.Changes), err)
	}
	prev := ""
	for i, c := range page.Changes {
		if string(c.Value) != fmt.Sprint(i+1) || string(c.PrevVersion.Value) != prev {
			t.Errorf("change %d is from %q to %q", i, c.PrevVersion.Value, c.Value)
		}
		prev = string(c.Value)
	}
}
