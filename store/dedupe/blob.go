package dedupe

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// blobFormat is the first byte of every blob.
const blobFormat = 1

// typicalHeadBytes and typicalRecordBytes are the usual sizes of the parts of a blob.
const (
	typicalHeadBytes   = 16
	typicalRecordBytes = 24
)

// minRecordBytes is the minimum size of an encoded record: one byte per field.
const minRecordBytes = 7

// Blob is the on-disk encoding of one client's records and ack. A newer blob replaces an older one.
type Blob struct {
	Client uint64
	Data   []byte // nil if the client has no records left
}

// TakeChangedBlobs returns the blobs of the clients that changed since the last TakeChangedBlobs, Load or New, sorted by
// client ID. The caller owns the blobs.
func (t *Table) TakeChangedBlobs() []Blob {
	if len(t.dirtyClients) == 0 {
		return nil
	}

	slices.Sort(t.dirtyClients)
	ids := slices.Compact(t.dirtyClients)
	blobs := make([]Blob, len(ids))
	for i, id := range ids {
		blobs[i].Client = id
		if c := t.clients[id]; c != nil {
			c.dirty = false
			blobs[i].Data = c.appendBlob(nil, t.floor)
		}
	}

	t.dirtyClients = t.dirtyClients[:0]
	return blobs
}

// Load replaces the records of a client by those in a blob. Blobs do not contain the floor:
// the caller raises it.
func (t *Table) Load(id uint64, data []byte) error {
	if old := t.find(id); old != nil {
		t.recordCount -= old.countRecords()
		t.drop(old)
	}

	c, err := parseBlob(data)
	if err != nil {
		return fmt.Errorf("load dedupe records of client %d: %w", id, err)
	}
	if c.empty() {
		return nil
	}

	c.id = id
	c.orderIndex = len(t.order)
	t.clients[id] = c
	t.order = append(t.order, c)
	t.recordCount += c.countRecords()
	return nil
}

// Hash returns a hash of all records and acks that are not below the floor. Replicas in the same
// state have the same hash, however they reached it, because it is a sum over the clients. The
// table must not change meanwhile, so Hash has to be quick: about 25 ns for a record and 200 ns for
// a client.
func (t *Table) Hash() uint64 {
	var sum uint64
	var buf []byte
	for _, c := range t.order {
		buf = binary.LittleEndian.AppendUint64(buf[:0], c.id)
		idBytes := len(buf)
		if blob := c.appendBlob(buf, t.floor); len(blob) > idBytes {
			sum += xxhash.Sum64(blob)
			buf = blob
		}
	}

	var sumAndFloor [16]byte
	binary.LittleEndian.PutUint64(sumAndFloor[:], sum)
	binary.LittleEndian.PutUint64(sumAndFloor[8:], t.floor)
	return xxhash.Sum64(sumAndFloor[:])
}

// countRecords returns the client's share of Table.recordCount.
func (c *client) countRecords() int {
	n := len(c.records.liveRecords())
	if c.ackedSeq != 0 {
		n++
	}
	return n
}

// appendBlob appends the client's records and ack, without those below the floor. If none are left,
// it appends nothing.
func (c *client) appendBlob(b []byte, floor uint64) []byte {
	acked, ackedRev := c.ackedSeq, c.ackedRev
	if ackedRev < floor {
		acked, ackedRev = 0, 0
	}

	count := 0
	for i := range c.records.liveRecords() {
		if c.records.liveRecords()[i].FirstRev >= floor {
			count++
		}
	}
	if acked == 0 && count == 0 {
		return nil
	}

	b = slices.Grow(b, typicalHeadBytes+count*typicalRecordBytes)
	b = append(b, blobFormat)
	b = binary.AppendUvarint(b, acked)
	b = binary.AppendUvarint(b, ackedRev)
	b = binary.AppendUvarint(b, uint64(count))

	var prev Record
	for _, r := range c.records.liveRecords() {
		if r.FirstRev >= floor {
			b = appendRecord(b, r, prev)
			prev = r
		}
	}
	return b
}

// appendRecord appends r, delta-encoded against prev.
func appendRecord(b []byte, r, prev Record) []byte {
	b = binary.AppendUvarint(b, r.Seq-prev.Seq)
	b = binary.AppendVarint(b, int64(r.FirstRev-prev.FirstRev))
	b = binary.AppendVarint(b, int64(r.Revision-prev.Revision))
	b = binary.AppendUvarint(b, r.PrevLeaseOrToken)
	b = binary.AppendUvarint(b, uint64(r.Count))
	b = binary.AppendUvarint(b, uint64(r.Slot))
	return append(b, r.Code)
}

// parseBlob decodes a blob. Corrupt data causes an error, never a panic.
func parseBlob(data []byte) (*client, error) {
	if len(data) == 0 || data[0] != blobFormat {
		return nil, ErrInvalidBlob
	}

	d := decoder{data: data[1:]}
	c := &client{oldestRevision: noRevision}
	c.ackedSeq = d.uvarint()
	c.ackedRev = d.uvarint()
	count := d.uvarint()
	if count > uint64(len(d.data)/minRecordBytes) {
		return nil, ErrInvalidBlob
	}
	if c.ackedSeq != 0 {
		c.oldestRevision = c.ackedRev
	}

	c.records.buf = make([]Record, 0, count)
	var r Record
	for i := range count {
		prev := r
		r = d.record(prev)
		outOfOrder := i > 0 && r.Seq <= prev.Seq
		if d.failed || outOfOrder {
			return nil, ErrInvalidBlob
		}
		c.oldestRevision = min(c.oldestRevision, r.FirstRev)
		c.records.buf = append(c.records.buf, r)
	}

	if d.failed || len(d.data) != 0 {
		return nil, ErrInvalidBlob
	}
	return c, nil
}

// decoder reads varints. The first invalid one sets failed, which stays set.
type decoder struct {
	data   []byte
	failed bool
}

func (d *decoder) advance(n int) {
	if n <= 0 {
		d.failed = true
		return
	}
	d.data = d.data[n:]
}

func (d *decoder) uvarint() uint64 {
	if d.failed {
		return 0
	}
	v, n := binary.Uvarint(d.data)
	d.advance(n)
	return v
}

func (d *decoder) varint() int64 {
	if d.failed {
		return 0
	}
	v, n := binary.Varint(d.data)
	d.advance(n)
	return v
}

// limitedUvarint reads a number that must not exceed limit.
func (d *decoder) limitedUvarint(limit uint64) uint64 {
	v := d.uvarint()
	if v > limit {
		d.failed = true
	}
	return v
}

func (d *decoder) record(prev Record) Record {
	r := Record{
		Seq:              prev.Seq + d.uvarint(),
		FirstRev:         prev.FirstRev + uint64(d.varint()),
		Revision:         prev.Revision + uint64(d.varint()),
		PrevLeaseOrToken: d.uvarint(),
		Count:            uint32(d.limitedUvarint(1<<32 - 1)),
		Slot:             uint16(d.limitedUvarint(1<<16 - 1)),
	}
	if d.failed || len(d.data) == 0 {
		d.failed = true
		return r
	}
	r.Code = d.data[0]
	d.data = d.data[1:]
	return r
}
