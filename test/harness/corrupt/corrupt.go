// Package corrupt changes data files and logs as a faulty disk would.
//
// This package is not a stable API; see docs/internals/formats.md.
package corrupt

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"slices"
)

// Offsets in bbolt's pages.
const (
	flagsOffset    = 8
	countOffset    = 10
	headerSize     = 16
	pageSizeOffset = 24
	rootOffset     = 32
	freelistOffset = 48
	pagesOffset    = 56
	txidOffset     = 64

	leafFlag     = 0x02
	longFreelist = 0xFFFF
)

// ErrNoPage means that a file has no page that the fault could hit.
var ErrNoPage = errors.New("no page is suitable for the fault")

// Image is the content of a data file at one point in time.
type Image []byte

// Read returns the pages of the data file at path.
func Read(path string) (Image, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	// A running node may commit meanwhile, and then reuse pages. The image is consistent if its meta pages are still current.
	var image Image
	metas := make(Image, 2*os.Getpagesize())
	for {
		if _, err := f.ReadAt(metas, 0); err != nil {
			return nil, err
		}
		if bytes.HasPrefix(image, metas) && len(image) == metas.size() {
			return image, nil
		}

		image = make(Image, metas.size())
		if _, err := f.ReadAt(image, 0); err != nil {
			return nil, err
		}
	}
}

// size returns the length of the file according to its meta pages.
func (m Image) size() int { return m.metaField(pagesOffset) * m.pageSize() }

func (m Image) pageSize() int { return int(binary.NativeEndian.Uint32(m[pageSizeOffset:])) }

// Page returns the content of a page, which is all zeros beyond the end of the file.
func (m Image) Page(id int) []byte {
	if (id+1)*m.pageSize() > len(m) {
		return make([]byte, m.pageSize())
	}
	return m[id*m.pageSize():][:m.pageSize()]
}

// metaField returns a field of the newer meta page.
func (m Image) metaField(offset int) int {
	field := func(page, offset int) uint64 { return binary.NativeEndian.Uint64(m.Page(page)[offset:]) }
	if field(1, txidOffset) > field(0, txidOffset) {
		return int(field(1, offset))
	}
	return int(field(0, offset))
}

// ChangedSince returns the pages that are in use, and had another content in an earlier image of the file. It returns none
// if the file has no freelist.
func (m Image) ChangedSince(before Image) (changed []int) {
	freelist := m.metaField(freelistOffset)
	if freelist < 0 {
		return nil
	}

	count := int(binary.NativeEndian.Uint16(m.Page(freelist)[countOffset:]))
	ids := m[freelist*m.pageSize()+headerSize:]
	if count == longFreelist {
		count = int(binary.NativeEndian.Uint64(ids))
		ids = ids[8:]
	}
	free := make(map[int]bool)
	for i := range count {
		free[int(binary.NativeEndian.Uint64(ids[8*i:]))] = true
	}

	for id := 2; id < m.metaField(pagesOffset); id++ {
		if !free[id] && !bytes.Equal(m.Page(id), before.Page(id)) {
			changed = append(changed, id)
		}
	}
	return changed
}

// IsLeafWith reports whether a page is a leaf of a tree, and contains text.
func (m Image) IsLeafWith(id int, text string) bool {
	return binary.NativeEndian.Uint16(m.Page(id)[flagsOffset:]) == leafFlag && bytes.Contains(m.Page(id), []byte(text))
}

// WritePage overwrites a page of the file at path.
func WritePage(path string, id int, content []byte) error {
	return writeAt(path, content, id*len(content))
}

// LoseWrite gives a random page of a closed data file the content that it had in an earlier image.
func LoseWrite(path string, before Image, rng *rand.Rand) error {
	after, err := Read(path)
	if err != nil {
		return err
	}
	changed := after.ChangedSince(before)
	if len(changed) == 0 {
		return ErrNoPage
	}
	id := changed[rng.IntN(len(changed))]
	return WritePage(path, id, before.Page(id))
}

// FlipUnusedBit flips a bit in the unused end of the root page, which no read notices. The file may be open, but the next
// checkpoint can then replace the page first.
func FlipUnusedBit(path string) error {
	image, err := Read(path)
	if err != nil {
		return err
	}
	root := image.metaField(rootOffset)
	if tail := image.Page(root)[image.pageSize()-64:]; bytes.Count(tail, []byte{0}) < len(tail) {
		return ErrNoPage
	}
	return writeAt(path, []byte{1}, (root+1)*image.pageSize()-1)
}

// WithOtherValue returns a live key's record with another last byte and a valid checksum, as faulty memory could produce it.
func WithOtherValue(key, record []byte, last byte) []byte {
	const checksumOffset = 33
	record = bytes.Clone(record)
	record[len(record)-1] = last
	covered := slices.Concat(key, record[:checksumOffset], record[checksumOffset+4:])
	binary.BigEndian.PutUint32(record[checksumOffset:], crc32.Checksum(covered, crc32.MakeTable(crc32.Castagnoli)))
	return record
}

func writeAt(path string, data []byte, offset int) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(data, int64(offset))
	return errors.Join(err, f.Sync(), f.Close())
}
