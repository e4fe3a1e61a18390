package store

import "context"

// A revision cannot be split between checkpoints, and bbolt keeps a whole transaction in memory. So the keys that one revision
// deletes are all in memory at once, with the inline values that move to `hist`.
const (
	// deleteOverheadBytes covers a tombstone in the memtable, and bbolt's structs for it.
	deleteOverheadBytes = 600
	// A key is in the memtable, and in a block and on a page of both `hist` and `chg`.
	deletedKeyCopies = 5
	// An inline value is in a block of `hist`, and on a page that may be half empty.
	deletedValueCopies = 3
	// movedValueBytes is what a large value costs in addition to its name, which is in a node and on a page of `old`.
	movedValueBytes = 200
)

// DeleteCost describes the deletion of ranges in one revision.
type DeleteCost struct {
	Keys      int
	KeyBytes  int64
	HeapBytes int64 // estimated peak, during the next checkpoint
}

// Exceeds reports whether any field is above its limit.
func (c DeleteCost) Exceeds(limit DeleteCost) bool {
	return c.Keys > limit.Keys || c.KeyBytes > limit.KeyBytes || c.HeapBytes > limit.HeapBytes
}

// AddDeleteCost adds the live keys in [start, end) to cost, and stops soon after that exceeds limit. It reads no large values,
// and may miss concurrent writes.
func (s *Store) AddDeleteCost(ctx context.Context, cost *DeleteCost, start, end []byte, limit DeleteCost) error {
	pageSize := int(s.view.Load().file.pageSize)
	opts := RangeOptions{
		Start:     start,
		End:       end,
		Limit:     maxPageKeys,
		CountOnly: true,
		onKey:     func(keyBytes, valueBytes int) { cost.add(keyBytes, valueBytes, pageSize) },
	}
	for !cost.Exceeds(limit) {
		page, err := s.Range(ctx, opts)
		if err != nil || !page.More {
			return err
		}
		opts.Start = page.Next
	}
	return nil
}

func (c *DeleteCost) add(keyBytes, valueBytes, pageSize int) {
	external := externalBytes(valueBytes, pageSize)
	heap := deleteOverheadBytes + deletedKeyCopies*keyBytes + deletedValueCopies*(valueBytes-external)
	if external > 0 {
		heap += movedValueBytes + 2*keyBytes
	}

	c.Keys++
	c.KeyBytes += int64(keyBytes)
	c.HeapBytes += int64(heap)
}
