package etcdfile

import (
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io"
	"math"
)

// This file reads the bbolt format: pages that form a B+ tree with keys and values in its leaves. It does not use bbolt
// itself, which trusts a file's pages. A copy of etcd's database file has no hash, and recover cannot catch all of bbolt's
// failures on a corrupt one: a cursor exhausts the memory if pages form a cycle, and Tx.Check faults in a goroutine of its
// own if one bit of a key's offset is wrong.
//
// A meta page points to the root tree, whose values are buckets. Each bucket points to a tree of its own. These are the
// fields that are read, with their byte ranges:
//
//	page header      flags [8:10], element count [10:12], overflow page count [12:16]
//	metadata         magic [0:4], page size [8:12], root page [16:24], page count [40:48], txid [48:56], checksum [56:64]
//	branch element   child page [8:16]
//	leaf element     flags [0:4], key offset from the element [4:8], key size [8:12], value size [12:16]
//	bucket value     root page [0:8]; if that is 0, the bucket's only page follows inline at [16:]

// Sizes and offsets in bytes. Numbers are little-endian.
const (
	headerBytes    = 16 // header of a page: page number, flags, number of elements, number of overflow pages
	elementBytes   = 16 // elements follow the header, one for each key
	metaBytes      = 64 // metadata, which follows the header on each of the first two pages
	checksumOffset = 56 // offset of the checksum within the metadata
	bucketBytes    = 16 // value of a bucket: the number of its root page, and a sequence number
	minPageSize    = 512
	maxPageSize    = 64 << 10
)

// Page and element flags.
const (
	branchPage = 1
	leafPage   = 2
	bucketFlag = 1
)

// tree is an open bbolt file, as of its last committed transaction.
type tree struct {
	file      io.ReaderAt
	pageSize  int64
	pageCount int64
	// unreadPages is the remaining read budget. Each page appears in the tree once, so only a cycle can exhaust it.
	unreadPages int64
	root        uint64 // root page of the bucket that contains all buckets
	txid        uint64
}

// openTree reads the two meta pages, which transactions write alternately, and uses the newest valid one.
func openTree(file io.ReaderAt) (*tree, error) {
	var newest *tree
	// The page size is not known yet, so look for the second meta page at every possible offset.
	for offset := int64(0); offset <= maxPageSize; offset = max(minPageSize, 2*offset) {
		meta := make([]byte, metaBytes)
		if _, err := file.ReadAt(meta, offset+headerBytes); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}

		t := parseMeta(meta)
		if t == nil {
			continue
		}
		isMetaPage := offset == 0 || offset == t.pageSize
		isNewer := newest == nil || t.txid > newest.txid
		if isMetaPage && isNewer {
			newest = t
		}
	}

	if newest == nil {
		return nil, errCorrupt
	}
	newest.file = file
	return newest, nil
}

// parseMeta returns the tree that meta describes, or nil if meta is invalid.
func parseMeta(meta []byte) *tree {
	sum := fnv.New64a()
	_, _ = sum.Write(meta[:checksumOffset]) // never fails
	magic := binary.LittleEndian.Uint32(meta)
	checksum := binary.LittleEndian.Uint64(meta[checksumOffset:])
	if magic != bboltMagic || checksum != sum.Sum64() {
		return nil
	}

	pageSize := int64(binary.LittleEndian.Uint32(meta[8:]))
	if pageSize < minPageSize || pageSize > maxPageSize {
		return nil
	}
	pages := int64(binary.LittleEndian.Uint64(meta[40:]))
	if pages < 0 || pages > math.MaxInt64/maxPageSize {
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

// eachInBucket calls yield for each key in a bucket, in descending order, until yield returns an error. It reports whether
// the bucket exists.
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

// walk calls yield for each leaf element under page, in descending order, until yield returns an error.
func (t *tree) walk(page []byte, yield func(flags uint32, key, value []byte) error) error {
	if len(page) < headerBytes {
		return errCorrupt
	}
	kind := binary.LittleEndian.Uint16(page[8:])
	count := int(binary.LittleEndian.Uint16(page[10:]))
	isTreePage := kind == branchPage || kind == leafPage
	if !isTreePage || len(page) < headerBytes+count*elementBytes {
		return errCorrupt
	}

	for i := count - 1; i >= 0; i-- {
		element := page[headerBytes+i*elementBytes:]
		if kind == branchPage {
			child, err := t.page(binary.LittleEndian.Uint64(element[8:]))
			if err != nil {
				return err
			}
			if err := t.walk(child, yield); err != nil {
				return err
			}
			continue
		}

		// A leaf element holds flags, the key's relative offset, the key size and the value size.
		flags := binary.LittleEndian.Uint32(element)
		keyStart := uint64(binary.LittleEndian.Uint32(element[4:]))
		valueStart := keyStart + uint64(binary.LittleEndian.Uint32(element[8:]))
		end := valueStart + uint64(binary.LittleEndian.Uint32(element[12:]))
		if end > uint64(len(element)) {
			return errCorrupt
		}
		if err := yield(flags, element[keyStart:valueStart], element[valueStart:end]); err != nil {
			return err
		}
	}
	return nil
}
