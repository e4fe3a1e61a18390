package store

// A checkpoint must end before the next memtable is full, or writes are throttled until it does. At the pacer's usual speed, a
// large one has barely begun by then. So it also follows a schedule: when the next memtable is half full, it has done a little
// more than half of its work. That spreads its cost evenly over the writes.

// finishAtFill is how full the next memtable is when a checkpoint ends on schedule. The rest absorbs errors of the estimate.
const finishAtFill = 0.9

// The work of a checkpoint is counted in units, in about the proportions of a CPU profile of scattered writes.
const (
	workPerKey    = 4 // a key is added to the transaction
	workPerBuffer = 1 // bbolt fills the buffer of a page
	workPerPage   = 3 // a page is written to the file
)

// estimateWork returns the units of work that a checkpoint of the active memtable takes. The caller holds s.mu, and no batch is
// open.
func (s *Store) estimateWork(v *view) int64 {
	// About half of a memtable is overhead. The rest becomes new pages, of keys or of history.
	pages := (s.budgetUsage.dirtyPageBytes.Load() + v.active.bytes.Load()/2) / v.file.pageSize
	return int64(v.active.keyCount)*workPerKey + pages*(workPerBuffer+workPerPage)
}

// checkpointPacer returns a pacer for a checkpoint of this many units of work. Its pauses end when it falls behind its schedule,
// other stores need the memory, another checkpoint is requested, or a caller on this node waits for one.
func (s *Store) checkpointPacer(work int64) *pacer {
	b := s.config.Budget
	p := s.newPacer(nil /* urgent */)
	p.urgent = func() bool {
		if s.checkpoint.requested.Load() || s.urgentCallers.Load() > 0 || b.urgentCallers.Load() > 0 {
			return true
		}
		usedByOthers := b.usedBytes.Load() - s.chargedBytes()
		if usedByOthers > b.pressureThreshold()/2 || b.underPressure() {
			return true
		}

		progress := 1.0
		if p.workDone < work {
			progress = float64(p.workDone) / float64(work)
		}
		return s.memtableFill() > finishAtFill*progress
	}
	return p
}

// memtableFill returns how close the active memtable is to the nearest of three limits, from 0 to 1: its own size, the memory
// that the node has left for it, and the memory for the pages of its checkpoint.
func (s *Store) memtableFill() float64 {
	b := s.config.Budget
	fraction := func(used, limit int64) float64 { return float64(used) / float64(max(limit, used, 1)) }

	size := s.view.Load().active.bytes.Load()
	threshold := b.pressureThreshold()
	return max(
		fraction(max(size, s.budgetUsage.logBytes.Load()), b.memtableLimit(s.budgetUsage.dirtyPageBytes.Load())),
		fraction(size, size+threshold-b.usedBytes.Load()),
		fraction(s.estimateCheckpointMemory(), threshold),
	)
}
