package dedupe

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/proto/slot"
)

// Export returns the blobs that a shard must Merge when it receives slots. They hold the records of those slots and the
// acks of all clients, because a client may have sent an attempt to one shard and its ack to the other. The table is not
// modified, because late attempts may still arrive here.
func (t *Table) Export(slots *slot.Set) []Blob {
	var blobs []Blob
	for _, c := range t.order {
		subset := &client{ackedSeq: c.ackedSeq, ackedRev: c.ackedRev}
		for _, r := range c.records.liveRecords() {
			if slots.Has(r.Slot) {
				subset.records.buf = append(subset.records.buf, r)
			}
		}
		if data := subset.appendBlob(nil, t.floor); data != nil {
			blobs = append(blobs, Blob{c.id, data})
		}
	}
	slices.SortFunc(blobs, func(a, b Blob) int { return cmp.Compare(a.Client, b.Client) })
	return blobs
}

// CheckBlob returns an error if Merge cannot read a blob.
func CheckBlob(data []byte) error {
	_, err := parseBlob(data)
	return err
}

// Merge adds a blob that another shard has exported. Existing records are kept, and the higher ack wins. The caller raises
// the floor to the exporting shard's, because that shard has forgotten all attempts below it.
func (t *Table) Merge(id uint64, data []byte) error {
	exported, err := parseBlob(data)
	if err != nil {
		return fmt.Errorf("merge dedupe records of client %d: %w", id, err)
	}

	c := t.findOrCreate(id)
	for _, r := range exported.records.liveRecords() {
		i, ok := c.records.find(r.Seq)
		hasRecord := ok && c.records.liveRecords()[i].FirstRev >= t.floor
		if !hasRecord {
			t.Put(id, r)
		}
	}

	acked, rev := exported.ackedSeq, exported.ackedRev
	if c.ackedSeq != 0 {
		if c.ackedRev >= t.floor {
			acked, rev = max(acked, c.ackedSeq), max(rev, c.ackedRev)
		}
		c.ackedSeq, c.ackedRev = 0, 0
		t.recordCount--
	}
	t.markDirty(c)

	// The ack must outlive all records that it drops, including those just added.
	t.Ack(id, acked, rev)
	if acked == 0 && c.empty() {
		t.drop(c)
	}
	return nil
}
