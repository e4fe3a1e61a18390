package store

import "time"

// maxAmortizeTime is how long a memtable of scattered writes may put off early checkpoints. It bounds the delay until
// compacted history is dropped, and returns a store to small checkpoints when its load has decreased.
const maxAmortizeTime = 5 * time.Minute

// checkpointDue reports whether the active memtable should be written now. Only the writer may call it.
//
// Writes that are scattered over a large file dirty a page each, and only get cheaper when several of them share a page.
// So a memtable may grow until it is as large as its dirty pages, as far as the budget allows. With 1.25 million small
// keys, that nearly halves the bytes written. For other writes, a larger memtable would only slow down recovery.
func (s *Store) checkpointDue(v *view) bool {
	budget := s.config.Budget
	if s.estimateCheckpointMemory() >= budget.pressureThreshold() {
		return true
	}
	if s.isReplaying() {
		return false
	}

	size := v.active.bytes.Load()
	dirtyPageBytes := s.estimateDirtyPageBytes(v.active)
	limit := budget.memtableLimit(dirtyPageBytes)

	// A new memtable is too small for an estimate, so it is presumed to be like the one that is being written.
	frozenIsLarge := v.frozen != nil && v.frozen.bytes.Load() > DefaultMemtableBytes
	scattered := min(dirtyPageBytes, limit) > DefaultMemtableBytes || frozenIsLarge
	earlyAllowed := !scattered || v.active.age.elapsed() >= maxAmortizeTime
	if earlyAllowed && s.historyDroppable() {
		return true
	}
	smallCheckpointDue := size+dirtyPageBytes >= smallCheckpointBytes && s.checkpoint.smallCheckpointAllowed.Load()
	if earlyAllowed && smallCheckpointDue {
		return true
	}

	// Entries that change only records leave the memtable small, but the log still grows.
	return max(size, s.budgetUsage.logBytes.Load()) >= limit
}

// defersIdleCheckpoint reports whether to skip an idle checkpoint because the new entries only close revisions, as backups
// and watches do every few seconds. Such an entry takes a few bytes in the log, whereas a checkpoint would sync several
// pages.
func (s *Store) defersIdleCheckpoint(lastCheckpoint stopwatch) bool {
	overdue := lastCheckpoint.elapsed() >= maxAmortizeTime || s.fileIsOutdated()
	if overdue || s.config.Budget.lowSpace.Load() {
		return false
	}

	active := s.view.Load().active
	state := s.publishedState.Load()
	changesData := active.versionCount.Load() > 0 || state.CompactedRevision > s.compactedByCheckpoint.Load()
	return state.MaxClosedRevision > active.base.closed && !changesData
}

// historyDroppable reports whether at least half of the history in the file can be dropped. Only a checkpoint drops
// history, and a store with few writes might not write one for a long time.
func (s *Store) historyDroppable() bool {
	state := s.publishedState.Load()
	dropped := s.compactedByCheckpoint.Load()
	if state.CompactedRevision <= dropped {
		return false
	}
	droppable := segmentOf(state.CompactedRevision) - segmentOf(dropped)
	kept := segmentOf(max(state.Revision, state.CompactedRevision)) - segmentOf(state.CompactedRevision)
	return droppable > 0 && droppable >= kept
}
