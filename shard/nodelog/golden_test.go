package nodelog

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/test/harness/golden"
)

// TestGoldenSegment reads a segment that a release wrote, with frames of every kind.
func TestGoldenSegment(t *testing.T) {
	data := golden.File(t, "segment-1.log.gz", func() []byte { return makeGolden(t) })
	dir := filepath.Join(t.TempDir(), "log")
	if err := os.Mkdir(dir, dirPerm); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, segmentName(1)), data, filePerm); err != nil {
		t.Fatal(err)
	}
	l := openLog(t, Config{Dir: dir, SegmentBytes: 4 << 10})
	golden.CompareText(t, "segment-1.txt", dump(t, l))
	// It is not only read: it goes on.
	if err := l.Shard(1).StoreLog(entry(9, "more")); err != nil {
		t.Error(err)
	}
}

// makeGolden returns a segment with frames of every kind.
func makeGolden(t *testing.T) []byte {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "log")
	l := openLog(t, Config{Dir: dir, SegmentBytes: 4 << 10, withoutCleaner: true})

	appendedAt := time.Date(2026, 12, 1, 12, 30, 0, 123456789, time.UTC)
	var entries []*raft.Log
	for i, kind := range []raft.LogType{raft.LogConfiguration, raft.LogNoop, raft.LogCommand, raft.LogBarrier, raft.LogCommand} {
		entries = append(entries, &raft.Log{
			Index:      uint64(5 + i),
			Term:       uint64(3 + i/2),
			Type:       kind,
			Data:       fmt.Appendf(nil, "data\x00%d", i),
			AppendedAt: appendedAt.Add(time.Duration(i)),
		})
	}
	entries[1].AppendedAt = time.Time{}
	entries[2].Extensions = []byte("more")
	entries[3].Data = nil

	first := l.Shard(1)
	second := l.Shard(1<<32 - 1)
	removed := l.Shard(3)
	err := errors.Join(
		first.StoreLogs(entries),
		first.StoreLog(entry(10, "goes")),
		first.Set([]byte("vote"), []byte("n2\x00")), first.SetUint64([]byte("term"), 1<<63),
		second.StoreLogs(entries[:2]),
		removed.StoreLogs(entries),
		first.DeleteRange(9, 10),
		first.DeleteRange(5, 5),
		removed.Remove(),
		l.rewriteRuns(second.id, l.shards[second.id].runs, 5),
		l.Close(),
	)
	if err != nil {
		t.Fatal(err)
	}
	return mustReadFile(t, filepath.Join(dir, segmentName(1)))
}

// dump describes all that a log has.
func dump(t *testing.T, l *Log) string {
	t.Helper()
	var out strings.Builder
	for _, id := range l.Shards() {
		g := l.Shard(id)
		first, last := g.indexRange()
		fmt.Fprintf(&out, "group %d: entries %d to %d\n", id, first, last)
		for _, key := range slices.Sorted(maps.Keys(l.shards[id].stableState)) {
			fmt.Fprintf(&out, "%q: %q\n", key, l.shards[id].stableState[key])
		}

		for i := first; i <= last; i++ {
			var e raft.Log
			if err := g.GetLog(i, &e); err != nil {
				t.Fatal(err)
			}
			fmt.Fprintf(&out, "%d: term %d, type %d, data %q, extensions %q, appended at %s\n",
				e.Index, e.Term, e.Type, e.Data, e.Extensions, e.AppendedAt.UTC().Format(time.RFC3339Nano))
		}
	}
	return out.String()
}
