package store

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// defaultKeysPerCountedRange is the default of Config.keysPerCountedRange.
	defaultKeysPerCountedRange = 1000
	// maxCountCacheBytes limits the memory of a countCache. Callers of Count choose the keys at which ranges begin and
	// end, and each may have up to MaxKeyBytes.
	maxCountCacheBytes   = 2 << 20
	countedRangeOverhead = 64
)

// countCache caches the number of live keys in ranges of the key space. A count adds up the ranges, and reads only the keys
// between them. Each count first applies the writes since the last one, which the memtables have in the order of entries.
type countCache struct {
	// semaphore has capacity 1, and guards the fields below. It is no mutex, because a count may wait for the disk, and the
	// next one then waits only until its deadline.
	semaphore chan struct{}

	index  uint64         // the ranges include all entries up to this one
	slots  *slot.Set      // slots that the shard owned at index
	ranges []countedRange // ordered by key; they do not overlap
	bytes  int            // memory for ranges
}

// countedRange is the number of keys in [start, end).
type countedRange struct {
	start, end []byte
	keys       int
}

// afterAllKeys is greater than all keys.
var afterAllKeys = bytes.Repeat([]byte{0xFF}, MaxKeyBytes+1)

// Count returns the number of keys in [start, end) at a revision, or now if rev is 0. An empty end is the end of the key
// space.
func (s *Store) Count(ctx context.Context, start, end []byte, rev uint64) (n uint64, err error) {
	for page := (RangePage{More: true, Next: start, Revision: rev}); page.More; n += uint64(page.Count) {
		page, err = s.CountPage(ctx, RangeOptions{Start: page.Next, End: end, Revision: page.Revision, CountOnly: true})
		if err != nil {
			return 0, err
		}
	}
	return n, nil
}

// CountPage is like Range, but only counts. It counts the keys in the slots that the shard owns, in ascending order. A page
// can be empty although there are more keys.
func (s *Store) CountPage(ctx context.Context, o RangeOptions) (RangePage, error) {
	page, ok, err := s.countWithCache(ctx, o)
	if !ok && err == nil {
		return s.Range(ctx, o)
	}
	return page, err
}

// countWithCache counts with the countCache. The page ends before the second range that is not cached. ok is false if the
// cache cannot be used: the memtables lack some of the changes since the revision, or have so many that subtracting them
// from each page would cost too much.
func (s *Store) countWithCache(ctx context.Context, o RangeOptions) (page RangePage, ok bool, err error) {
	select {
	case s.countCache.semaphore <- struct{}{}:
		defer func() { <-s.countCache.semaphore }()
	case <-ctx.Done():
		return RangePage{}, false, ctx.Err()
	}
	if err := s.checkUsable(); err != nil {
		return RangePage{}, false, err
	}

	state := s.publishedState.Load() // before the view, as in Get
	v := s.view.Load()
	if o.Revision == 0 {
		o.Revision = state.Revision
	}
	if min(o.Revision, state.Revision) < max(state.CompactedRevision, v.oldestMemtableBase().revision) {
		return RangePage{}, false, nil
	}

	start, end := o.Start, o.End
	if len(end) == 0 {
		end = afterAllKeys
	}
	next, n, err := s.sumRanges(ctx, state, v, start, end)
	if err != nil {
		return RangePage{}, false, err
	}

	// Undo the changes after the requested revision.
	more := bytes.Compare(next, end) < 0
	changes := 0
	filter := state.slotFilter(nil)
	for w := range v.changedAfter(o.Revision, state.AppliedIndex) {
		changes++
		if more && changes > s.config.keysPerCountedRange {
			return RangePage{}, false, nil
		}
		if key := w.entry.key; bytes.Compare(key, start) >= 0 && bytes.Compare(key, next) < 0 && filter.has(key) {
			n -= w.liveKeyDelta()
		}
	}
	return RangePage{Count: n, Revision: o.Revision, More: more, Next: next}, true, nil
}

// sumRanges returns the number of keys in [start, next) as of state. It reads the keys of at most one range that is not
// cached, and stops at the next such range.
func (s *Store) sumRanges(ctx context.Context, state *appliedState, v *view, start, end []byte) (next []byte, n int, err error) {
	t, counted := &s.countCache, false
	t.applyWrites(state, v)

	next = start
	for i := t.firstRangeEndingAfter(start); bytes.Compare(next, end) < 0; {
		p := countedRange{start: end} // no cached range follows within [start, end)
		if i < len(t.ranges) && bytes.Compare(t.ranges[i].start, end) < 0 {
			p = t.ranges[i]
		}

		from, to := next, p.start // the range that is not cached
		switch {
		case bytes.Compare(next, p.start) < 0:
		case bytes.Compare(p.start, next) < 0:
			from, to = p.start, next
		case bytes.Compare(end, p.end) < 0:
			to = end
		default:
			next = p.end
			n += p.keys
			i++
			continue
		}

		if counted {
			break
		}
		counted, err = s.countMissingRange(ctx, state, v, i, from, to)
		if !counted {
			break
		}
		i = t.firstRangeEndingAfter(next)
	}
	return next, n, err
}

// countMissingRange counts keys from start on, and inserts their range before range i. If range i also begins at start,
// it keeps only the keys after the new range. If the file is newer than the state, nothing is counted.
func (s *Store) countMissingRange(ctx context.Context, state *appliedState, v *view, i int, start, end []byte) (counted bool, err error) {
	p := newRangePager(RangeOptions{Start: start, End: end, CountOnly: true, Limit: s.config.keysPerCountedRange}, state, state.Revision)
	applied, err := s.fillPage(ctx, &p, state, v)
	switch {
	case errors.Is(err, errFileReplaced), errors.Is(err, ErrCompacted), err == nil && applied > state.AppliedIndex:
		return false, nil
	case err != nil:
		return false, err
	}

	found := countedRange{bytes.Clone(start), p.page.Next, p.page.Count}
	if !p.page.More {
		found.end = bytes.Clone(end)
	}

	t := &s.countCache
	if i < len(t.ranges) && bytes.Equal(t.ranges[i].start, start) {
		t.ranges[i].start, t.ranges[i].keys = found.end, t.ranges[i].keys-found.keys
	}
	t.ranges = slices.Insert(t.ranges, i, found)
	t.bytes += countedRangeOverhead + len(found.start) + len(found.end)
	return true, nil
}

// applyWrites updates the ranges with the writes up to state. If memory lacks some of these writes, or the shard owns other
// slots now, the cache is emptied.
func (t *countCache) applyWrites(state *appliedState, v *view) {
	if t.slots != state.Slots || t.index < v.oldestMemtableBase().index || t.bytes > maxCountCacheBytes {
		t.ranges, t.bytes = nil, 0
	}
	if len(t.ranges) > 0 {
		filter := state.slotFilter(nil)
		for w := range v.appliedAfter(t.index, state.AppliedIndex) {
			n, key := w.liveKeyDelta(), w.entry.key
			if n == 0 || !filter.has(key) {
				continue
			}
			if i := t.firstRangeEndingAfter(key); i < len(t.ranges) && bytes.Compare(t.ranges[i].start, key) <= 0 {
				t.ranges[i].keys += n
			}
		}
	}
	t.index, t.slots = state.AppliedIndex, state.Slots
}

// firstRangeEndingAfter returns the first range that ends after key.
func (t *countCache) firstRangeEndingAfter(key []byte) int {
	return sort.Search(len(t.ranges), func(i int) bool { return bytes.Compare(t.ranges[i].end, key) > 0 })
}
