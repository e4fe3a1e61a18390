package raftlog

import "sort"

// maxEntrySizes bounds the entries whose sizes are kept (8 bytes each), and with it
// the result of EntriesWithinBytes.
const maxEntrySizes = 1 << 18

// entrySizes tracks the sizes of about the last maxEntrySizes entries as prefix sums: the size of entry first+i is
// runningSums[i]-runningSums[i-1].
type entrySizes struct {
	first          uint64 // index of the first entry known; meaningless when empty
	sumBeforeFirst int64
	runningSums    []int64 // inclusive prefix sums
}

func (t *entrySizes) append(index uint64, size int64) {
	if len(t.runningSums) == 0 {
		t.first = index
	}
	t.runningSums = append(t.runningSums, t.total()+size)
	// Drop in bulk, because each drop copies the remaining sums.
	if len(t.runningSums) > maxEntrySizes+maxEntrySizes/4 {
		t.dropBefore(t.first + uint64(len(t.runningSums)) - maxEntrySizes)
	}
}

// total is the sum up to the last entry.
func (t *entrySizes) total() int64 {
	if n := len(t.runningSums); n > 0 {
		return t.runningSums[n-1]
	}
	return t.sumBeforeFirst
}

// countFitting returns how many trailing entries fit in the given number of bytes.
func (t *entrySizes) countFitting(bytes int64) uint64 {
	n := len(t.runningSums)
	return uint64(min(n-t.firstFitting(n, bytes), maxEntrySizes))
}

// indexBytesBefore implements Log.IndexBytesBefore.
func (t *entrySizes) indexBytesBefore(index uint64, bytes int64) uint64 {
	if len(t.runningSums) == 0 || index < t.first {
		return 0
	}
	n := int(min(index-t.first+1, uint64(len(t.runningSums))))
	i := t.firstFitting(n, bytes)
	if i == 0 {
		return 0
	}
	return t.first + uint64(i) - 1
}

// firstFitting returns the lowest position i for which the entries from i to n-1 fit in this many bytes.
func (t *entrySizes) firstFitting(n int, bytes int64) int {
	floor := t.sumBefore(n) - bytes
	// The entries from i on fit if the sum before them is at least the floor.
	return sort.Search(n, func(i int) bool { return t.sumBefore(i) >= floor })
}

// sumBefore returns the sum of the entries before i.
func (t *entrySizes) sumBefore(i int) int64 {
	if i == 0 {
		return t.sumBeforeFirst
	}
	return t.runningSums[i-1]
}

// dropBefore forgets the entries below index.
func (t *entrySizes) dropBefore(index uint64) {
	if index <= t.first || len(t.runningSums) == 0 {
		return
	}
	n := min(index-t.first, uint64(len(t.runningSums)))
	t.sumBeforeFirst = t.runningSums[n-1]
	t.runningSums = append(t.runningSums[:0], t.runningSums[n:]...)
	t.first += n
}

// truncate forgets the entries from index on.
func (t *entrySizes) truncate(index uint64) {
	if len(t.runningSums) == 0 || index >= t.first+uint64(len(t.runningSums)) {
		return
	}
	if index <= t.first {
		*t = entrySizes{}
		return
	}
	t.runningSums = t.runningSums[:index-t.first]
}

// bytesAfter returns the size of the entries above index. complete is false if some sizes are unknown; these entries are
// not counted.
func (t *entrySizes) bytesAfter(index uint64) (bytes int64, complete bool) {
	if len(t.runningSums) == 0 || index+1 < t.first {
		return t.total() - t.sumBeforeFirst, false
	}
	pos := min(index+1-t.first, uint64(len(t.runningSums)))
	return t.total() - t.sumBefore(int(pos)), true
}

// BytesAfter returns the size of the entries above index. complete is false if some sizes are unknown, perhaps because the
// log no longer has the entries; these are not counted.
func (l *Log) BytesAfter(index uint64) (bytes int64, complete bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.entrySizes.bytesAfter(index)
}

// EntriesWithinBytes returns how many trailing entries fit in the given number of bytes, at most maxEntrySizes. It
// converts a retention limit in bytes to the entry count that Raft works with.
func (l *Log) EntriesWithinBytes(bytes int64) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.entrySizes.countFitting(bytes)
}

// IndexBytesBefore returns the lowest index i such that the entries in (i, index] fit in the given number of bytes. It
// returns 0 if all entries of known size fit.
func (l *Log) IndexBytesBefore(index uint64, bytes int64) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.entrySizes.indexBytesBefore(index, bytes)
}
