package nodelog

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

// appendEntries appends the encoding of entries, which must have consecutive indexes.
func appendEntries(dst []byte, entries []*raft.Log) []byte {
	dst = binary.AppendUvarint(dst, entries[0].Index)
	dst = binary.AppendUvarint(dst, uint64(len(entries)))
	for _, e := range entries {
		dst = binary.AppendUvarint(dst, e.Term)
		dst = append(dst, byte(e.Type))
		appendedAt := int64(0)
		if !e.AppendedAt.IsZero() {
			appendedAt = e.AppendedAt.UnixNano()
		}
		dst = binary.AppendVarint(dst, appendedAt)
		dst = appendBytes(dst, e.Data)
		dst = appendBytes(dst, e.Extensions)
	}
	return dst
}

func appendBytes(dst, b []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}

// decoder reads a payload. Errors are sticky: after a failure, all reads return zero values.
type decoder struct {
	data []byte
	err  error
}

func (d *decoder) fail(reason string) {
	if d.err == nil {
		d.err = fmt.Errorf("%w: %s", ErrCorrupt, reason)
	}
	d.data = nil
}

func (d *decoder) uvarint() uint64 {
	v, n := binary.Uvarint(d.data)
	if n <= 0 {
		d.fail("truncated number")
		return 0
	}
	d.data = d.data[n:]
	return v
}

func (d *decoder) varint() int64 {
	v, n := binary.Varint(d.data)
	if n <= 0 {
		d.fail("truncated number")
		return 0
	}
	d.data = d.data[n:]
	return v
}

func (d *decoder) byte() byte {
	if len(d.data) == 0 {
		d.fail("a byte is missing")
		return 0
	}
	b := d.data[0]
	d.data = d.data[1:]
	return b
}

// bytes reads a length-prefixed byte string, which aliases the payload.
func (d *decoder) bytes() []byte {
	n := d.uvarint()
	if n > uint64(len(d.data)) {
		d.fail("bytes are missing")
		return nil
	}
	b := d.data[:n:n]
	d.data = d.data[n:]
	return b
}

// end returns the decoder's error. Unread data is also an error.
func (d *decoder) end() error {
	if d.err == nil && len(d.data) > 0 {
		d.fail("unexpected trailing data")
	}
	return d.err
}

// indexRange returns the first and last index of a payload of entries.
func (d *decoder) indexRange() (first, last uint64) {
	first = d.uvarint()
	n := d.uvarint()

	// Each entry takes at least one byte.
	validCount := n > 0 && n <= uint64(len(d.data))
	overflows := first+n < first
	valid := first > 0 && validCount && !overflows
	if d.err == nil && !valid {
		d.fail("invalid entry indexes")
	}
	return first, first + n - 1
}

// entry reads the next entry, which shares memory with the payload.
func (d *decoder) entry(index uint64, out *raft.Log) {
	*out = raft.Log{Index: index, Term: d.uvarint(), Type: raft.LogType(d.byte())}
	if appendedAt := d.varint(); appendedAt != 0 {
		out.AppendedAt = time.Unix(0, appendedAt)
	}
	out.Data = d.bytes()
	out.Extensions = d.bytes()
}

// decodeEntries reads all entries of a payload. They share memory with it.
func decodeEntries(payload []byte) ([]raft.Log, error) {
	d := decoder{data: payload}
	first, last := d.indexRange()
	if d.err != nil {
		return nil, d.err
	}
	entries := make([]raft.Log, last-first+1)
	for i := range entries {
		d.entry(first+uint64(i), &entries[i])
	}
	return entries, d.end()
}

// appendState appends a shard to the payload of a kindState frame.
func appendState(dst []byte, id uint32, c *shardContents) []byte {
	dst = binary.AppendUvarint(dst, uint64(id))
	dst = binary.AppendUvarint(dst, c.first)
	dst = binary.AppendUvarint(dst, c.last)
	dst = binary.AppendUvarint(dst, uint64(len(c.stableState)))
	for _, key := range slices.Sorted(maps.Keys(c.stableState)) {
		dst = appendBytes(dst, []byte(key))
		dst = appendBytes(dst, c.stableState[key])
	}
	return dst
}
