package msgpack

import (
	"encoding/binary"
	"errors"
)

// ErrFormat means that the data is not one whole MessagePack value.
var ErrFormat = errors.New("not a MessagePack value")

// Check returns nil if data is one whole value, with all its lengths within data.
func Check(data []byte) error {
	// Each pending value takes at least one byte.
	pending := uint64(1)
	for pending > 0 {
		if pending > uint64(len(data)) {
			return ErrFormat
		}
		skip, values, ok := nextSize(data)
		if !ok || skip > uint64(len(data)) {
			return ErrFormat
		}
		data = data[skip:]
		pending += values - 1
	}

	if len(data) > 0 {
		return ErrFormat
	}
	return nil
}

// nextSize returns the size of the first value of data. For a container, the size does not include the
// elements, and values is their number.
func nextSize(data []byte) (skip, values uint64, ok bool) {
	switch c := data[0]; {
	case c <= 0x7f, c >= 0xe0, c == 0xc0, c == 0xc2, c == 0xc3: // fixint, nil, bool
		return 1, 0, true
	case c <= 0x8f: // fixmap: up to 15 entries
		return 1, 2 * uint64(c&0x0f), true
	case c <= 0x9f: // fixarray: up to 15 elements
		return 1, uint64(c & 0x0f), true
	case c <= 0xbf: // fixstr: up to 31 bytes
		return 1 + uint64(c&0x1f), 0, true
	case c == 0xca, c == 0xce, c == 0xd2: // float32, uint32, int32
		return 1 + 4, 0, true
	case c == 0xcb, c == 0xcf, c == 0xd3: // float64, uint64, int64
		return 1 + 8, 0, true
	case c == 0xcc, c == 0xd0: // uint8, int8
		return 1 + 1, 0, true
	case c == 0xcd, c == 0xd1: // uint16, int16
		return 1 + 2, 0, true
	case c >= 0xd4 && c <= 0xd8: // fixext: a type byte and 1, 2, 4, 8 or 16 bytes
		return 2 + 1<<(c-0xd4), 0, true
	}
	return longNextSize(data)
}

// longNextSize is nextSize for values with an explicit length.
func longNextSize(data []byte) (skip, values uint64, ok bool) {
	format := data[0]
	width := 0 // size of the length prefix
	switch format {
	case 0xc4, 0xc7, 0xd9:
		width = 1
	case 0xc5, 0xc8, 0xda, 0xdc, 0xde:
		width = 2
	case 0xc6, 0xc9, 0xdb, 0xdd, 0xdf:
		width = 4
	}
	if width == 0 || len(data) < 1+width {
		return 0, 0, false
	}

	var wide [8]byte
	copy(wide[8-width:], data[1:1+width])
	n := binary.BigEndian.Uint64(wide[:])
	skip = 1 + uint64(width)

	switch format {
	case 0xdc, 0xdd: // array
		return skip, n, true
	case 0xde, 0xdf: // map
		return skip, 2 * n, true
	case 0xc7, 0xc8, 0xc9: // ext: a type byte and n bytes
		return skip + 1 + n, 0, true
	default: // bytes, string
		return skip + n, 0, true
	}
}
