package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/kvd-io/kvd/proto/logpb"
)

// An entry in the log consists of a format byte, the CRC32C of the message (4 bytes, little-endian), and the message.
const (
	entryFormat      = 1
	entryHeaderBytes = 5
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Encode encodes an entry for the log.
func Encode(e *logpb.Entry) ([]byte, error) {
	data := make([]byte, entryHeaderBytes+e.SizeVT())
	body := data[entryHeaderBytes:]
	if _, err := e.MarshalToSizedBufferVT(body); err != nil {
		return nil, fmt.Errorf("encode log entry: %w", err)
	}
	data[0] = entryFormat
	binary.LittleEndian.PutUint32(data[1:], crc32.Checksum(body, castagnoli))
	return data, nil
}

// Decode decodes the result of Encode into e, which must be empty. Keys and values in e point into data, which must not be
// modified afterwards. Decode does not check the content of the entry.
func Decode(data []byte, e *logpb.Entry) error {
	body, err := verifyEntry(data)
	if err != nil {
		return err
	}
	return unmarshal(body, e)
}

// VerifyChecksum returns ErrChecksum if an entry has changed since it was encoded. An entry of an unknown format passes.
func VerifyChecksum(data []byte) error {
	if _, err := verifyEntry(data); errors.Is(err, ErrChecksum) {
		return err
	}
	return nil
}

// verifyEntry checks the header and the checksum, and returns the message.
func verifyEntry(data []byte) (body []byte, err error) {
	if len(data) < entryHeaderBytes || data[0] != entryFormat {
		return nil, ErrFormat
	}
	body = data[entryHeaderBytes:]
	if crc32.Checksum(body, castagnoli) != entryChecksum(data) {
		return nil, ErrChecksum
	}
	return body, nil
}

// entryChecksum returns the CRC32C from the header.
func entryChecksum(data []byte) uint32 { return binary.LittleEndian.Uint32(data[1:]) }

func unmarshal(body []byte, e *logpb.Entry) error {
	if err := e.UnmarshalVTUnsafe(body); err != nil {
		return fmt.Errorf("%w: %w", ErrFormat, err)
	}
	return nil
}
