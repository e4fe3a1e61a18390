package store

import (
	"bytes"
	"slices"
)

// A batch that takes the first key of a range, as a queue does, steps over the tombstones of all keys that were taken since
// the last checkpoint. So a scan records where it has found its first live key, and the next scan from the same start
// begins there. This never changes a result: each put that falls into such a range shortens it.
const (
	// defaultMinEmptyRange is the default of Config.minEmptyRange.
	defaultMinEmptyRange = 32
	// maxEmptyRanges limits the work per put.
	maxEmptyRanges = 16
)

// emptyRange is a range [start, end) that has no live key in any slot.
type emptyRange struct{ start, end []byte }

// emptyRanges belong to the active memtable, and only its writer changes them. It copies them first, because readers use the
// published ones. They are ordered from oldest to newest.
type emptyRanges []emptyRange

// skip returns the key at which a scan from start may begin.
func (rs emptyRanges) skip(start []byte) []byte {
	for _, r := range rs {
		if bytes.Equal(r.start, start) {
			return r.end
		}
	}
	return start
}

// record notes that [start, end) has no live key.
func (rs *emptyRanges) record(start, end []byte) {
	*rs = slices.DeleteFunc(slices.Clone(*rs), func(r emptyRange) bool { return bytes.Equal(r.start, start) })
	if len(*rs) == maxEmptyRanges {
		*rs = slices.Delete(*rs, 0, 1)
	}
	*rs = append(*rs, emptyRange{start: bytes.Clone(start), end: bytes.Clone(end)})
}

// exclude shortens the ranges that contain a key that has become live.
func (rs *emptyRanges) exclude(key []byte) {
	for i, r := range *rs {
		if bytes.Compare(key, r.end) < 0 && bytes.Compare(key, r.start) >= 0 {
			*rs = slices.Clone(*rs)
			(*rs)[i].end = bytes.Clone(key)
		}
	}
}
