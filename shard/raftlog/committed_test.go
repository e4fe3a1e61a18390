package raftlog

import (
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// TestConflictWithCommittedEntries: after a log was opened again, it still has the exact times of its entries,
// and the index up to which they are committed.
func TestConflictWithCommittedEntries(t *testing.T) {
	base := time.Unix(1_700_000_000, 123_456_789)
	entry := func(index, term uint64, later time.Duration) *raft.Log {
		return &raft.Log{Index: index, Term: term, Data: []byte("x"), AppendedAt: base.Add(later)}
	}

	for _, kind := range Kinds {
		t.Run(string(kind), func(t *testing.T) {
			cfg := Config{Dir: t.TempDir(), Kind: kind}
			open := func() (*Factory, *Log) {
				f, err := OpenFactory(cfg)
				if err != nil {
					t.Fatal(err)
				}
				l, err := f.Open(1, nil)
				if err != nil {
					t.Fatal(err)
				}
				return f, l
			}

			f, l := open()
			if err := errors.Join(l.SetUint64([]byte(keyCurrentTerm), 2), l.StoreLogs([]*raft.Log{entry(1, 2, 0), entry(2, 2, 1), entry(3, 2, 2)})); err != nil {
				t.Fatal(err)
			}
			l.RecordCommitted(2)
			if err := f.Close(); err != nil {
				t.Fatal(err)
			}

			for _, tc := range []struct {
				name     string
				term     uint64
				entries  []*raft.Log
				prevAt   int64
				replaced bool
			}{
				{"the same", 3, []*raft.Log{entry(2, 2, 1), entry(3, 2, 2), entry(4, 3, 3)}, base.UnixNano(), false},
				{"another one that is not committed", 3, []*raft.Log{entry(2, 2, 1), entry(3, 3, 3)}, 0, false},
				{"another one in place of a committed one", 3, []*raft.Log{entry(2, 3, 3)}, 0, true},
				{"another one of the same term", 2, []*raft.Log{entry(2, 2, 1), entry(3, 2, 3)}, 0, true},
				{"another one before the first", 2, nil, base.UnixNano() + 1, true},
				{"what a deposed leader has", 1, []*raft.Log{entry(2, 1, 3)}, 0, false},
			} {
				f, l := open()
				err := l.CheckConflict(&raft.AppendEntriesRequest{Term: tc.term, PrevLogEntry: 1, PrevLogTerm: 2, Entries: tc.entries}, tc.prevAt, 0)
				if errors.Is(err, ErrReplaced) != tc.replaced || err == nil == tc.replaced {
					t.Errorf("%s: %v", tc.name, err)
				}
				if err := f.Close(); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}

// TestConflictWithSnapshot: a log that has only a snapshot still notices that a leader has another entry at its index.
func TestConflictWithSnapshot(t *testing.T) {
	f, err := OpenFactory(Config{Dir: t.TempDir(), Kind: Node})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	l, err := f.Open(1, nil)
	if err != nil {
		t.Fatal(err)
	}

	l.SetSnapshot(5, 2)
	if err := l.CheckConflict(&raft.AppendEntriesRequest{
		Term:    3,
		Entries: []*raft.Log{{Index: 4, Term: 2}, {Index: 5, Term: 2}, {Index: 6, Term: 3}},
	}, 0, 0); err != nil {
		t.Errorf("the same entries: %v", err)
	}
	if err := l.CheckConflict(&raft.AppendEntriesRequest{Term: 3, Entries: []*raft.Log{{Index: 4, Term: 2}, {Index: 5, Term: 3}}},
		0, 0); !errors.Is(err, ErrReplaced) {
		t.Errorf("another entry: %v", err)
	}
}

// TestAppendedAt: a deposed leader sends no time for an entry that another leader has replaced.
// With the time of the new entry, followers would conclude that one term had two leaders.
func TestAppendedAt(t *testing.T) {
	f, err := OpenFactory(Config{Dir: t.TempDir(), Kind: Node})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	l, err := f.Open(1, nil)
	if err != nil {
		t.Fatal(err)
	}

	if err := l.StoreLogs([]*raft.Log{{Index: 1, Term: 2, AppendedAt: time.Unix(0, 7)}}); err != nil {
		t.Fatal(err)
	}
	if got := l.AppendedAt(1, 2); got != 7 {
		t.Errorf("appended at %d, want 7", got)
	}
	if got := l.AppendedAt(1, 1); got != 0 {
		t.Errorf("the entry of another term is said to be appended at %d", got)
	}
}
