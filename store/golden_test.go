package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store/dedupe"
	"github.com/kvd-io/kvd/test/harness/golden"
)

// revisionsPerSegment is the number of revisions in a segment.
const revisionsPerSegment = 1 << segmentBits

// goldenRevisions are where the history of the golden file is read.
var goldenRevisions = []uint64{2*revisionsPerSegment + 4, 3*revisionsPerSegment + 1, 3*revisionsPerSegment + 99, 4*revisionsPerSegment + 7}

// TestGoldenDataFiles: data files in the formats of all releases can be read with their whole content: live keys, history,
// changes, state and dedupe records.
func TestGoldenDataFiles(t *testing.T) {
	for format := oldestFormat; format <= NewestFormat; format++ {
		name := fmt.Sprintf("data-%d", format)
		data := golden.File(t, name+".db.gz", func() []byte { return makeGoldenFile(t) })
		cfg := testConfig(t.TempDir())
		if err := os.WriteFile(cfg.Path, data, 0o600); err != nil {
			t.Fatal(err)
		}

		s := mustOpen(t, cfg)
		defer s.Close()
		golden.CompareText(t, name+".txt", dumpStore(t, s))
		mustBeIntact(t, s)

		// New versions can be written to the file, without a change of the old ones.
		b := s.Begin(100, 9)
		if _, _, err := b.Put(5*revisionsPerSegment, []byte("a"), []byte("new"), 0); err != nil {
			t.Fatal(err)
		}
		b.Commit(5 * revisionsPerSegment)
		mustCheckpoint(t, s)
		mustBeIntact(t, s)
		if v, ok, err := s.Get(t.Context(), []byte("a"), goldenRevisions[3]); err != nil || !ok || string(v.Value) != "three" {
			t.Errorf("a before the write is %q, %v, %v", v.Value, ok, err)
		}
	}
}

// makeGoldenFile returns the data file of a store that has records of every kind in several segments, some of them
// compacted.
func makeGoldenFile(t *testing.T) []byte {
	t.Helper()
	cfg := Config{Path: filepath.Join(t.TempDir(), "data.db")}
	s := mustOpen(t, cfg)
	if err := s.UpgradeFormat(t.Context(), NewestFormat); err != nil {
		t.Fatal(err)
	}

	index := uint64(0)
	entry := func(rev uint64, write func(b *Batch, rev uint64) error) {
		index++
		b := s.Begin(index, 1+index/4)
		if err := write(b, rev); err != nil {
			t.Fatal(err)
		}
		b.Commit(rev)
	}

	put := func(key, value string, lease uint64) func(*Batch, uint64) error {
		return func(b *Batch, rev uint64) error {
			_, _, err := b.Put(rev, []byte(key), []byte(value), lease)
			return err
		}
	}
	del := func(key string) func(*Batch, uint64) error {
		return func(b *Batch, rev uint64) error {
			_, _, err := b.Delete(rev, []byte(key))
			return err
		}
	}

	entry(revisionsPerSegment+1, func(b *Batch, rev uint64) error {
		b.SetSlots(*slot.SetOf(0, 1, 5, 4711, slot.Count-1), 0)
		return put("a", "compacted", 0)(b, rev)
	})
	s.SetConfiguration(index+1, 1, []byte("raft configuration"))
	index++
	entry(2*revisionsPerSegment+1, put("a", "one", 0))
	entry(2*revisionsPerSegment+2, put("binary\x00\xff\x01", "\x00\xff", 77))
	entry(2*revisionsPerSegment+3, put("gone", "soon", 0))
	entry(2*revisionsPerSegment+4, put("empty", "", 0))
	mustCheckpoint(t, s)

	entry(3*revisionsPerSegment+1, del("gone"))
	entry(3*revisionsPerSegment+2, put("a", "two", 0))
	entry(3*revisionsPerSegment+3, put("gone", "back", 0))
	entry(3*revisionsPerSegment+4, put("large", strings.Repeat("0123456789abcdef", 400), 0))
	entry(4*revisionsPerSegment+5, func(b *Batch, rev uint64) error {
		b.SetMaxClosedRevision(4*revisionsPerSegment + 1000)
		b.SetDedupeFloor(2 * revisionsPerSegment)
		b.SetCompactedRevision(2*revisionsPerSegment + 4)
		s.Dedupe().RaiseFloor(2 * revisionsPerSegment)
		for seq := range uint64(3) {
			s.Dedupe().Put(9, dedupe.Record{Seq: 10 + seq, FirstRev: 3*revisionsPerSegment + seq, Revision: rev, PrevLeaseOrToken: seq, Count: 1, Slot: 5, Code: 1})
		}
		s.Dedupe().Ack(9, 10, 3*revisionsPerSegment)
		s.Records(System).Put("\x01key", []byte("value"))
		b.nextState.LayoutRevision = 4711
		return put("a", "three", 0)(b, rev)
	})
	entry(4*revisionsPerSegment+6, put("large", strings.Repeat("fedcba9876543210", 512), 0))
	entry(4*revisionsPerSegment+7, del("empty"))
	entry(4*revisionsPerSegment+8, func(b *Batch, rev uint64) error {
		var err error
		for i, key := range []string{"expired", "ttl", "ttl-large"} {
			v := Version{Key: []byte(key), Value: make([]byte, i*i*1000), ModRevision: rev, Lease: 5<<50 | uint64(i+1)}
			v.Expiry = &Expiry{TTLMs: 5000, DeadlineMs: 70_000 - uint64(i), Owner: 3}
			_, _, putErr := b.PutVersion(v)
			err = errors.Join(err, putErr)
		}
		return err
	})
	entry(4*revisionsPerSegment+9, func(b *Batch, rev uint64) error {
		_, _, err := b.Expire(rev, []byte("expired"))
		return err
	})

	mustCheckpoint(t, s)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(cfg.Path)
	if err != nil {
		t.Fatal(err)
	}
	return data[:usedBytes(t, cfg.Path)] // bbolt makes files much longer
}

// dumpStore returns the whole content of a store as text.
func dumpStore(t *testing.T, s *Store) string {
	t.Helper()
	var out bytes.Buffer
	st := s.State()
	fmt.Fprintf(&out, "applied index %d, term %d\nrevision %d, bound %d, dedupe floor %d, keep since %d\n",
		st.AppliedIndex, st.AppliedTerm, st.Revision, st.MaxClosedRevision, st.DedupeFloor, st.CompactedRevision)
	fmt.Fprintf(&out, "configuration %q of index %d\nslots", st.Configuration, st.ConfigurationIndex)
	for n := range st.Slots.All() {
		fmt.Fprintf(&out, " %d", n)
	}
	fmt.Fprintln(&out)

	for _, rev := range goldenRevisions {
		fmt.Fprintf(&out, "at revision %d\n", rev)
		page, err := s.Range(context.Background(), RangeOptions{Revision: rev, Slots: slot.FullSet()})
		if err != nil || page.More {
			t.Fatal(page.More, err)
		}
		for _, v := range page.Versions {
			fmt.Fprintf(&out, "  %q: created %d, modified %d, version %d, lease %d, value %.20q, %d bytes, CRC32C %08x\n",
				v.Key, v.CreateRevision, v.ModRevision, v.Version, v.Lease, v.Value, len(v.Value), crc32.Checksum(v.Value, castagnoli))
		}
	}
	var compacted *CompactedError
	if _, err := s.Range(context.Background(), RangeOptions{Revision: goldenRevisions[0] - 1}); errors.As(err, &compacted) {
		fmt.Fprintf(&out, "compacted below revision %d\n", compacted.OldestRevision)
	}

	for seq := uint64(9); seq < 14; seq++ {
		r, verdict := s.Dedupe().Lookup(9, seq)
		fmt.Fprintf(&out, "client 9, operation %d: verdict %d, first revision %d, revision %d, previous %d, count %d, slot %d, code %d\n",
			seq, verdict, r.FirstRev, r.Revision, r.PrevLeaseOrToken, r.Count, r.Slot, r.Code)
	}
	if st.LayoutRevision > 0 {
		fmt.Fprintf(&out, "layout %d\n", st.LayoutRevision)
	}
	_ = s.Records(System).Each(func(key string, value []byte) error {
		fmt.Fprintf(&out, "system record %q: %q\n", key, value)
		return nil
	})

	for _, key := range []string{"expired", "ttl", "ttl-large"} {
		versions, _, err := s.History(t.Context(), []byte(key), 0, 10, 1<<20)
		if err != nil {
			t.Fatal(err)
		}
		for _, v := range versions {
			fmt.Fprintf(&out, "%q at %d: %d bytes, expiry %+v, expired %t\n", key, v.ModRevision, len(v.Value), v.Expiry, v.Expired)
		}
	}
	due, err := s.DueKeys(t.Context(), DuePosition{}, 100_000, 10)
	if err != nil {
		t.Fatal(err)
	}
	for _, k := range due.Keys {
		fmt.Fprintf(&out, "%q is due at %d, lease %d\n", k.Key, k.DeadlineMs, k.Lease)
	}
	return out.String()
}
