package etcdfile

import (
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io"
	"math"
)

// This file reads the bbolt format: pages that form a B+ tree with keys and values in its leaves. It does not use bbolt
// itself, which trusts a file's pages, and may crash or hang on a corrupt or truncated file.

// Sizes and offsets in bytes. Numbers are little-endian.
const (
	headerBytes    = 16 // header of a page: page number, flags, number of elements, number of overflow pages
	elementBytes   = 16 // elements follow the header, one for each key
	metaBytes      = 64 // meta data, after the header of the first two pages
	checksumOffset = 56 // offset in the meta data
	bucketBytes    = 16 // value of a bucket: the number of its root page, and a sequence number
	minPageSize    = 512
	maxPageSize    = 64 << 10
)

// Flags of pages and of elements.
const (
	branchPage = 1
	leafPage   = 2
	bucketFlag = 1
)

// tree is an open file, as of its last transaction.
type tree struct {
	file        io.ReaderAt
	pageSize    int64
	pageCount   int64
	unreadPages int64  // pages that may still be read: each is in the tree once, so a cycle exhausts them
	root        uint64 // root page of the bucket that contains all buckets
	txid        uint64
}

// openTree reads the first two pages, to which transactions write their meta data in turn, and uses the newest valid one.
func openTree(file io.ReaderAt) (*tree, error) {
	var newest *tree
	for offset := int64(0); offset <= maxPageSize; offset = max(minPageSize, 2*offset) { // the second page follows a first one of unknown size
		meta := make([]byte, metaBytes)
		if _, err := file.ReadAt(meta, offset+headerBytes); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		t := parseMeta(meta)
		if t != nil && (offset == 0 || offset == t.pageSize) && (newest == nil || t.txid > newest.txid) {
			newest = t
		}
	}

	if newest == nil {
		return nil, errCorrupt
	}
	newest.file = file
	return newest, nil
}

// parseMeta returns the tree described by meta data, or nil if they are invalid.
func parseMeta(meta []byte) *tree {
	sum := fnv.New64a()
	_, _ = sum.Write(meta[:checksumOffset]) // never fails
	if binary.LittleEndian.Uint32(meta) != bboltMagic || binary.LittleEndian.Uint64(meta[checksumOffset:]) != sum.Sum64() {
		return nil
	}
	pageSize, pages := int64(binary.LittleEndian.Uint32(meta[8:])), int64(binary.LittleEndian.Uint64(meta[40:]))
	if pageSize < minPageSize || pageSize > maxPageSize || pages < 0 || pages > math.MaxInt64/maxPageSize {
		return nil
	}
	return &tree{
		pageSize:    pageSize,
		pageCount:   pages,
		unreadPages: pages,
		root:        binary.LittleEndian.Uint64(meta[16:]),
		txid:        binary.LittleEndian.Uint64(meta[48:]),
	}
}

// page reads a page with its overflow pages.
func (t *tree) page(number uint64) ([]byte, error) {
	if number >= uint64(t.pageCount) {
		return nil, errCorrupt
	}
	page := make([]byte, t.pageSize)
	if _, err := t.file.ReadAt(page, int64(number)*t.pageSize); err != nil {
		return nil, err
	}
	overflow := int64(binary.LittleEndian.Uint32(page[12:]))
	t.unreadPages -= 1 + overflow
	if t.unreadPages < 0 {
		return nil, errCorrupt
	}
	if overflow == 0 {
		return page, nil
	}
	page = make([]byte, t.pageSize*(1+overflow))
	_, err := t.file.ReadAt(page, int64(number)*t.pageSize)
	return page, err
}

// eachInBucket calls yield for the keys of a bucket, last key first, until it returns an error. It reports whether the bucket
// exists.
func (t *tree) eachInBucket(name string, yield func(key, value []byte) error) (found bool, err error) {
	buckets, err := t.page(t.root)
	if err != nil {
		return false, err
	}

	err = t.walk(buckets, func(flags uint32, key, value []byte) error {
		if flags&bucketFlag == 0 || string(key) != name {
			return nil
		}
		found = true
		if len(value) < bucketBytes {
			return errCorrupt
		}

		page := value[bucketBytes:] // small buckets are stored inline
		if number := binary.LittleEndian.Uint64(value); number != 0 {
			var err error
			page, err = t.page(number)
			if err != nil {
				return err
			}
		}
		return t.walk(page, func(_ uint32, key, value []byte) error { return yield(key, value) })
	})
	return found, err
}

// walk calls yield for the elements of the leaves below a page, last element first, until it returns an error.
func (t *tree) walk(page []byte, yield func(flags uint32, key, value []byte) error) error {
	if len(page) < headerBytes {
		return errCorrupt
	}
	kind, count := binary.LittleEndian.Uint16(page[8:]), int(binary.LittleEndian.Uint16(page[10:]))
	if (kind != branchPage && kind != leafPage) || len(page) < headerBytes+count*elementBytes {
		return errCorrupt
	}

	for i := count - 1; i >= 0; i-- {
		element := page[headerBytes+i*elementBytes:]
		if kind == branchPage {
			child, err := t.page(binary.LittleEndian.Uint64(element[8:]))
			if err == nil {
				err = t.walk(child, yield)
			}
			if err != nil {
				return err
			}
			continue
		}

		key := uint64(binary.LittleEndian.Uint32(element[4:]))
		value := key + uint64(binary.LittleEndian.Uint32(element[8:]))
		end := value + uint64(binary.LittleEndian.Uint32(element[12:]))
		if end > uint64(len(element)) {
			return errCorrupt
		}
		if err := yield(binary.LittleEndian.Uint32(element), element[key:value], element[value:end]); err != nil {
			return err
		}
	}
	return nil
}
