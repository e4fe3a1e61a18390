package store

import (
	"fmt"
	"math"

	"github.com/kvd-io/kvd/proto/slot"
)

// KeyRange is the interval [Start, End). An empty End is the end of the key space.
type KeyRange struct {
	Start, End   []byte
	SkipReserved bool // see RangeOptions
}

// Versions returns up to limit live versions of [start, end) in key order, without their values, and whether there are
// more. It sees the batch's own writes. An empty end is the end of the key space.
func (b *Batch) Versions(start, end []byte, limit int) (versions []Version, more bool, err error) {
	page, err := b.scan(slotFilter{}, KeyRange{Start: start, End: end}, limit)
	return page.Versions, page.More, err
}

// BatchPage is a result of Batch.OwnedVersions.
type BatchPage struct {
	Versions []Version
	More     bool
	// SkippedKeys is set if reserved keys, or keys of other slots, may lie between the versions. Unlike the other fields, it may
	// differ between replicas.
	SkippedKeys bool
}

// OwnedVersions is like Versions, but skips the keys outside of the slots that the shard owns. nil means that it owns none.
func (b *Batch) OwnedVersions(owned *slot.Set, keys KeyRange, limit int) (BatchPage, error) {
	if owned == nil {
		owned = new(slot.Set)
	}
	return b.scan(slotFilter{owned}, keys, limit)
}

func (b *Batch) scan(filter slotFilter, keys KeyRange, limit int) (page BatchPage, err error) {
	if b.err != nil {
		return BatchPage{}, b.err
	}
	r, err := b.fileReader()
	if err != nil {
		b.err = b.store.fail(err)
		return BatchPage{}, b.err
	}

	err = catchFaults(func() error {
		for {
			sp := span{start: b.view.active.emptyRanges.skip(keys.Start), end: keys.End}
			merged := newMergeIterator(b.view, r, sp, latestRevision, math.MaxUint64)
			merged.stopsAtReserved = keys.SkipReserved
			if err := b.scanFrom(keys.Start, merged, filter, limit, &page); err != nil || merged.rest == nil {
				return err
			}
			keys.Start = merged.rest.start
			page.SkippedKeys = true
		}
	})
	if err != nil {
		b.err = b.store.fail(fmt.Errorf("scan shard %d: %w", b.store.config.Shard, err))
		return BatchPage{}, b.err
	}
	return page, nil
}

// scanFrom adds the keys of an iterator to a page. There is no live key between start and the iterator's first key.
func (b *Batch) scanFrom(start []byte, merged *mergeIterator, filter slotFilter, limit int, page *BatchPage) error {
	b.store.scanOwned(merged, filter)
	defer b.store.endScan(merged)

	for merged.next() {
		if !merged.result.live {
			continue
		}
		if len(page.Versions) == 0 && merged.memTombstones >= b.store.config.minEmptyRange && !merged.sawForeignKey {
			b.view.active.emptyRanges.record(start, merged.key)
		}
		if len(page.Versions) == limit {
			page.More = true
			break
		}
		v := merged.result.version(append([]byte{}, merged.key...))
		v.Value = nil
		page.Versions = append(page.Versions, v)
	}
	page.SkippedKeys = page.SkippedKeys || merged.sawForeignKey
	return merged.err
}
