package store

import (
	"bytes"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/slot"
)

// Keys of slots that have moved away stay in `cur` until their history expires. Where they are mixed with owned keys, a
// scan merely takes a few more steps per key. But once the owned keys of a range are deleted, as in a queue, every scan
// would step over all that remain. So a scan records long runs of such foreign keys, and later scans jump over them.
//
// The runs describe one checkpoint of the file under one set of slots. The first scan after a checkpoint finds them again.
// They never change a result, because the filter would have dropped the keys in them anyway.
const (
	// defaultMinForeignRun is the default of Config.minForeignRun.
	defaultMinForeignRun = 64
	// maxForeignRunBytes limits the memory of foreignRuns.
	maxForeignRunBytes = 1 << 20
	// keyRunOverhead is the size of a keyRun, excluding its keys.
	keyRunOverhead = 48
)

// keyRun is a sequence of consecutive keys in `cur`. It includes both ends.
type keyRun struct{ first, last []byte }

// foreignRuns are runs without any key in the slots. They are immutable.
type foreignRuns struct {
	txID  int // bbolt transaction that wrote the checkpoint
	slots slot.Set
	runs  []keyRun // ordered by key; they do not overlap
}

// runFinder follows one scan of `cur`. It reports where the scan may jump, and collects new runs.
type runFinder struct {
	file    *file
	txID    int
	slots   *slot.Set
	reverse bool
	minKeys int

	known []keyRun
	found []keyRun

	// The current run, in the direction of the scan. The keys point into the file.
	from, to []byte
	steps    int
}

// newRunFinder returns a finder for a scan of r that drops all keys outside of slots.
func (s *Store) newRunFinder(r *fileReader, slots *slot.Set, reverse bool) *runFinder {
	f := &runFinder{
		file:    r.file,
		txID:    r.tx.ID(),
		slots:   slots,
		reverse: reverse,
		minKeys: s.config.minForeignRun,
	}
	f.known = f.published()
	return f
}

// published returns the file's runs if they apply to this scan.
func (f *runFinder) published() []keyRun {
	p := f.file.foreignRuns.Load()
	if p == nil || p.txID != f.txID || p.slots != *f.slots {
		return nil
	}
	return p.runs
}

// visit must be called for each key of `cur` that the scan reaches. It returns the key at which the scan may continue, or nil
// if that is the next one.
func (f *runFinder) visit(key []byte, foreign bool) (jumpTo []byte) {
	if !foreign {
		f.endRun()
		return nil
	}

	if f.steps == 0 {
		f.from = key
	}
	f.to = key
	f.steps++

	i := sort.Search(len(f.known), func(i int) bool { return bytes.Compare(f.known[i].last, key) >= 0 })
	if i == len(f.known) || bytes.Compare(f.known[i].first, key) > 0 {
		return nil
	}
	farEnd := f.known[i].last
	if f.reverse {
		farEnd = f.known[i].first
	}
	if bytes.Equal(farEnd, key) {
		return nil
	}
	return farEnd
}

// endRun records the current run if it took many steps. It includes the known runs that the scan has jumped over.
func (f *runFinder) endRun() {
	if f.steps >= f.minKeys {
		run := keyRun{first: bytes.Clone(f.from), last: bytes.Clone(f.to)}
		if f.reverse {
			run.first, run.last = run.last, run.first
		}
		f.found = append(f.found, run)
	}
	f.steps = 0
}

// publish passes the new runs on to later scans. Concurrent scans may overwrite each other's, which only costs time.
func (f *runFinder) publish() {
	f.endRun()
	if len(f.found) == 0 {
		return
	}

	all := slices.Concat(f.published(), f.found)
	slices.SortFunc(all, func(a, b keyRun) int { return bytes.Compare(a.first, b.first) })

	// Merge overlapping runs, and keep as many as fit.
	var merged []keyRun
	size := 0
	for _, run := range all {
		if n := len(merged); n > 0 && bytes.Compare(run.first, merged[n-1].last) <= 0 {
			if bytes.Compare(run.last, merged[n-1].last) > 0 {
				merged[n-1].last = run.last
			}
			continue
		}
		size += keyRunOverhead + len(run.first) + len(run.last)
		if size > maxForeignRunBytes {
			break
		}
		merged = append(merged, run)
	}

	f.file.foreignRuns.Store(&foreignRuns{txID: f.txID, slots: *f.slots, runs: merged})
}
