package raftlog

import (
	"testing"

	"github.com/hashicorp/raft"
)

// TestBecomeOnlyMember: a log of three entries, or none, or one that was cut behind a snapshot, gets one
// more. It does not get another when the node starts again.
func TestBecomeOnlyMember(t *testing.T) { eachKind(t, testBecomeOnlyMember) }

func testBecomeOnlyMember(t *testing.T, kind Kind) {
	for name, c := range map[string]struct {
		prepare func(l *Log)
		want    uint64 // index of the new entry
	}{
		"entries":  {func(l *Log) { mustStore(t, l, entries(4, 1, 3)) }, 4},
		"nothing":  {func(*Log) {}, 1},
		"snapshot": {func(l *Log) { l.SetSnapshot(7, 4) }, 8},
	} {
		dir := t.TempDir()
		l, closeLog := open(t, kind, dir, nil, nil)
		c.prepare(l)
		for range 2 {
			if err := l.BecomeOnlyMember("n1/9", 1<<32); err != nil {
				t.Fatal(err)
			}

			var entry raft.Log
			index, term, err := l.LastEntry()
			if err == nil {
				err = l.GetLog(index, &entry)
			}
			if err != nil || index != c.want || term != 1<<32 || entry.Type != raft.LogConfiguration {
				t.Fatalf("%s: the last entry is %d of term %d: %+v, %v", name, index, term, entry, err)
			}
			if servers := raft.DecodeConfiguration(entry.Data).Servers; len(servers) != 1 || servers[0].ID != "n1/9" || servers[0].Suffrage != raft.Voter {
				t.Errorf("%s: the group is %v", name, servers)
			}

			closeLog()
			l, closeLog = open(t, kind, dir, nil, nil)
		}
		closeLog()
	}
}
