package corrupt

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
)

// Offsets in a segment of the node log.
const (
	saltOffset        = 32
	segmentHeaderSize = 64
	frameSyncedOffset = 8
	frameSumOffset    = 28
	frameHeaderSize   = 32
)

// ErrNoEntry means that a log has no entry that the fault could hit.
var ErrNoEntry = errors.New("no log entry is suitable for the fault")

// FlipLogText flips a bit of each occurrence of text in the Raft logs of a data directory, which may be of either kind. undo
// requires that the files have not changed since.
func FlipLogText(dataDir, text string) (undo func() error, err error) {
	boltLogs, _ := filepath.Glob(filepath.Join(dataDir, "shard-*", "log.db")) // the pattern is valid
	var bits []LogBit
	for _, path := range append(segments(dataDir), boltLogs...) {
		data, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		for at := bytes.LastIndex(data, []byte(text)); at >= 0; at = bytes.LastIndex(data[:at], []byte(text)) {
			bit, err := flip(path, data, at)
			if err != nil {
				return nil, err
			}
			bits = append(bits, bit)
		}
	}
	if len(bits) == 0 {
		return nil, ErrNoEntry
	}

	return func() (err error) {
		for _, bit := range bits {
			err = errors.Join(err, bit.Undo())
		}
		return err
	}, nil
}

// FlipLogBit flips a bit of a random frame in the node log of a data directory. It spares the last write of a segment, whose
// corruption may look like a torn write.
func FlipLogBit(dataDir string, rng *rand.Rand) (LogBit, error) {
	paths := segments(dataDir)
	if len(paths) == 0 {
		return LogBit{}, ErrNoEntry
	}
	path := paths[rng.IntN(len(paths))]
	data, err := os.ReadFile(path)
	if err != nil {
		return LogBit{}, err
	}

	var candidates []int
	synced := 0
	for at := segmentHeaderSize; at+frameHeaderSize <= len(data); {
		covered := slices.Concat(data[saltOffset:][:8], data[at:][:frameSumOffset])
		if crc32.Checksum(covered, crc32.MakeTable(crc32.Castagnoli)) != binary.LittleEndian.Uint32(data[at+frameSumOffset:]) {
			break
		}
		size := frameHeaderSize + int(binary.LittleEndian.Uint32(data[at:]))
		candidates = append(candidates, at+rng.IntN(size))
		synced = int(binary.LittleEndian.Uint64(data[at+frameSyncedOffset:]))
		at += (size + 7) &^ 7
	}

	candidates = slices.DeleteFunc(candidates, func(at int) bool { return at >= synced })
	if len(candidates) == 0 {
		return LogBit{}, ErrNoEntry
	}
	return flip(path, data, candidates[rng.IntN(len(candidates))])
}

func segments(dataDir string) []string {
	paths, _ := filepath.Glob(filepath.Join(dataDir, "log", "*.log")) // the pattern is valid
	return paths
}

// LogBit is a flipped bit in a log.
type LogBit struct {
	path     string
	header   []byte // tells a segment from a later one with the same name
	offset   int
	original byte
}

func flip(path string, data []byte, offset int) (LogBit, error) {
	bit := LogBit{path, bytes.Clone(data[:segmentHeaderSize]), offset, data[offset]}
	return bit, writeAt(path, []byte{bit.original ^ 1}, offset)
}

// InPlace reports whether the segment with the bit is still a part of the node log.
func (b LogBit) InPlace() bool {
	f, err := os.Open(b.path)
	if err != nil {
		return false
	}
	defer f.Close()

	header := make([]byte, len(b.header))
	_, err = f.ReadAt(header, 0)
	return err == nil && bytes.Equal(header, b.header)
}

// Undo flips the bit back.
func (b LogBit) Undo() error { return writeAt(b.path, []byte{b.original}, b.offset) }
