package raftlog

import (
	"slices"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestRecoveryIgnoresDeposedSuffix: a running replica may have a deposed leader's entries after its snapshot. A recovery
// ranks it by the snapshot, or it would prefer a replica with fewer committed writes, and does not count these entries.
func TestRecoveryIgnoresDeposedSuffix(t *testing.T) {
	eachKind(t, func(t *testing.T, kind Kind) {
		l, closeLog := open(t, kind, t.TempDir(), vfs.OS, nil)
		defer closeLog()
		check := func(wantIndex, wantTerm uint64, wantCommands int) {
			t.Helper()
			if index, term, err := l.LastRecoverableEntry(); index != wantIndex || term != wantTerm {
				t.Errorf("got entry %d of term %d (%v), want %d of term %d", index, term, err, wantIndex, wantTerm)
			}
			if got := len(slices.Collect(l.CommandsBackwards())); got != wantCommands {
				t.Errorf("got %d commands, want %d", got, wantCommands)
			}
		}

		mustStore(t, l, entries(2, 1, 9))
		l.SetSnapshot(3, 2)
		check(9, 2, 9)
		l.SetSnapshot(5, 3)
		check(5, 3, 0)
	})
}
