package store

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	// defaultKeysPerCountedRange is the default of Config.keysPerCountedRange.
	defaultKeysPerCountedRange = 1000
	// maxCountCacheBytes limits the memory of a countCache. Callers of Count choose the keys at which ranges begin and
	// end, and each may have up to MaxKeyBytes.
	maxCountCacheBytes = 2 << 20
	// countedRangeOverhead is the estimated size of a countedRange, excluding its keys.
	countedRangeOverhead = 64
)

// countCache caches the number of live keys in ranges of the key space. A count sums the cached ranges and scans only the
// gaps between them. Each count first updates the cache with the memtable writes since the previous count.
//
// For example, the cache has [a, f) with 1,000 keys and [m, t) with 800, and the caller counts [a, p):
//
//  1. [a, f) is taken from the cache.
//  2. The gap [f, m) is scanned and cached. A page scans only once, so that other counts do not wait long, and ends at m.
//     A gap with more than Config.keysPerCountedRange keys takes several pages.
//  3. The next page scans [m, p), and finds 300 keys. This splits the cached range, and leaves 500 for [p, t).
//
// The cache describes the latest state. A count at an earlier revision undoes the creations and deletions since then, or
// bypasses the cache if the memtables lack some of them or have too many (see countWithCache).
type countCache struct {
	// semaphore has capacity 1 and guards the fields below. Unlike a mutex, it lets a caller give up at its deadline while the
	// holder waits for the disk.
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

// Count returns the number of keys in a range at a revision, or now if rev is 0.
func (s *Store) Count(ctx context.Context, keys KeyRange, rev uint64) (n uint64, err error) {
	page := RangePage{More: true, Next: keys.Start, Revision: rev}
	for page.More {
		page, err = s.CountPage(ctx, RangeOptions{
			Start:        page.Next,
			End:          keys.End,
			Revision:     page.Revision,
			CountOnly:    true,
			SkipReserved: keys.SkipReserved,
		})
		if err != nil {
			return 0, err
		}
		n += uint64(page.Count)
	}
	return n, nil
}

// CountPage is like Range, but only counts. It counts the keys in the slots that the shard owns, in ascending order. A page
// can be empty although there are more keys.
func (s *Store) CountPage(ctx context.Context, o RangeOptions) (page RangePage, err error) {
	areaStart, areaEnd, hasArea := reserved.FirstArea(o.Start, o.End)
	if !o.SkipReserved || !hasArea {
		return s.countAllKeys(ctx, o)
	}

	// The cached counts include reserved keys, so they serve only between the areas of such keys.
	end := o.End
	if bytes.Equal(areaStart, o.Start) {
		o.End = areaEnd
		page, err = s.Range(ctx, o)
	} else {
		o.End = areaStart
		page, err = s.countAllKeys(ctx, o)
	}
	if !page.More && !bytes.Equal(o.End, end) {
		page.More = true
		page.Next = o.End
	}
	return page, err
}

// countAllKeys is CountPage for a range that skips no reserved key.
func (s *Store) countAllKeys(ctx context.Context, o RangeOptions) (RangePage, error) {
	page, ok, err := s.countWithCache(ctx, o)
	if !ok && err == nil {
		return s.Range(ctx, o)
	}
	return page, err
}

// countWithCache counts with the countCache. The page ends before the second range that is not cached. ok is false if the
// cache cannot be used: the memtables lack some of the changes since the revision, or have so many that subtracting them
// from each page would cost too much.
func (s *Store) countWithCache(ctx context.Context, opts RangeOptions) (page RangePage, ok bool, err error) {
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
	view := s.view.Load()
	if opts.Revision == 0 {
		opts.Revision = state.Revision
	}
	oldestUndoable := max(state.CompactedRevision, view.oldestMemtableBase().revision)
	if min(opts.Revision, state.Revision) < oldestUndoable {
		return RangePage{}, false, nil
	}

	start, end := opts.Start, opts.End
	if len(end) == 0 {
		end = afterAllKeys
	}
	next, n, err := s.sumRanges(ctx, state, view, start, end)
	if err != nil {
		return RangePage{}, false, err
	}

	// Undo the changes after the requested revision.
	more := bytes.Compare(next, end) < 0
	changes := 0
	filter := state.slotFilter(nil /* requested */)
	for ver := range view.changedAfter(opts.Revision, state.AppliedIndex) {
		changes++
		if more && changes > s.config.keysPerCountedRange {
			return RangePage{}, false, nil
		}
		key := ver.entry.key
		inPage := bytes.Compare(key, start) >= 0 && bytes.Compare(key, next) < 0
		if inPage && filter.has(key) {
			n -= ver.liveKeyDelta()
		}
	}

	return RangePage{
		Count:    n,
		Revision: opts.Revision,
		More:     more,
		Next:     next,
	}, true, nil
}

// sumRanges returns the number of keys in [start, next) as of state. It reads the keys of at most one range that is not
// cached, and stops at the next such range.
func (s *Store) sumRanges(ctx context.Context, state *appliedState, v *view, start, end []byte) (next []byte, n int, err error) {
	cache := &s.countCache
	counted := false
	cache.applyWrites(state, v)

	next = start
	i := cache.firstRangeEndingAfter(start)
	for bytes.Compare(next, end) < 0 {
		cached := countedRange{start: end} // no cached range follows within [start, end)
		if i < len(cache.ranges) && bytes.Compare(cache.ranges[i].start, end) < 0 {
			cached = cache.ranges[i]
		}

		var from, to []byte // the range to scan
		switch {
		case bytes.Compare(next, cached.start) < 0:
			// Count the gap before the cached range.
			from, to = next, cached.start
		case bytes.Compare(cached.start, next) < 0:
			// The cached range starts too early: split it at next.
			from, to = cached.start, next
		case bytes.Compare(end, cached.end) < 0:
			// The cached range ends too late: split it at end.
			from, to = next, end
		default:
			next = cached.end
			n += cached.keys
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
		i = cache.firstRangeEndingAfter(next)
	}
	return next, n, err
}

// countMissingRange counts keys from start on, and inserts their range before range i. If range i also begins at start,
// it keeps only the keys after the new range. If the file is newer than the state, nothing is counted.
func (s *Store) countMissingRange(
	ctx context.Context, state *appliedState, v *view, i int, start, end []byte,
) (counted bool, err error) {
	opts := RangeOptions{
		Start:     start,
		End:       end,
		CountOnly: true,
		Limit:     s.config.keysPerCountedRange,
	}
	p := s.newRangePager(opts, state, state.Revision)
	applied, err := s.fillPage(ctx, &p, state, v)
	fileIsNewer := err == nil && applied > state.AppliedIndex
	switch {
	case errors.Is(err, errFileReplaced), errors.Is(err, ErrCompacted), fileIsNewer:
		return false, nil
	case err != nil:
		return false, err
	}

	found := countedRange{start: bytes.Clone(start), end: p.page.Next, keys: p.page.Count}
	if !p.page.More {
		found.end = bytes.Clone(end)
	}

	cache := &s.countCache
	if i < len(cache.ranges) && bytes.Equal(cache.ranges[i].start, start) {
		cache.ranges[i].start = found.end
		cache.ranges[i].keys = cache.ranges[i].keys - found.keys
	}
	cache.ranges = slices.Insert(cache.ranges, i, found)
	cache.bytes += countedRangeOverhead + len(found.start) + len(found.end)
	return true, nil
}

// applyWrites updates the ranges with the writes up to state. If memory lacks some of these writes, or the shard owns other
// slots now, the cache is emptied.
func (c *countCache) applyWrites(state *appliedState, v *view) {
	stale := c.slots != state.Slots || c.index < v.oldestMemtableBase().index
	if stale || c.bytes > maxCountCacheBytes {
		c.ranges = nil
		c.bytes = 0
	}

	if len(c.ranges) > 0 {
		filter := state.slotFilter(nil /* requested */)
		for ver := range v.appliedAfter(c.index, state.AppliedIndex) {
			delta := ver.liveKeyDelta()
			key := ver.entry.key
			if delta == 0 || !filter.has(key) {
				continue
			}
			if i := c.firstRangeEndingAfter(key); i < len(c.ranges) && bytes.Compare(c.ranges[i].start, key) <= 0 {
				c.ranges[i].keys += delta
			}
		}
	}

	c.index = state.AppliedIndex
	c.slots = state.Slots
}

// firstRangeEndingAfter returns the first range that ends after key.
func (c *countCache) firstRangeEndingAfter(key []byte) int {
	return sort.Search(len(c.ranges), func(i int) bool { return bytes.Compare(c.ranges[i].end, key) > 0 })
}
