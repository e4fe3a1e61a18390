package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"

	"github.com/kvd-io/kvd/store/vfs"
)

// The format of bbolt's pages. bbolt trusts the content of pages and may crash on corrupt ones. So kvd checks them itself,
// before a file is mapped and before its tree is read. Integers are in native byte order, as bbolt writes them.
//
// Pages 0 and 1 are meta pages. The valid one with the higher transaction id points to the freelist, and to the root of
// the directory, a B+tree whose values are the top-level buckets. Each bucket is a B+tree too. A tree's page looks like this:
//
//	header | element 0 | element 1 | ... | key 0 | value 0 | key 1 | value 1 | ...
//
// An element has the position of its key, relative to the element itself. On a branch page it has the id of a child page
// instead of a value. A page that is too large continues on the following "overflow" pages.
const (
	boltMagic              = 0xED0CDAED
	boltMetaOffset         = 16
	boltMetaChecksumOffset = boltMetaOffset + 56
	boltMetaSize           = boltMetaChecksumOffset + 8
	boltMinPageSize        = 1 << 10
	boltMaxPageSize        = 1 << 24

	boltHeaderSize  = 16 // id 8, flags 2, count 2, overflow 4
	boltElementSize = 16 // branch: pos 4, key 4, page 8; leaf: flags 4, pos 4, key 4, value 4
	boltBucketSize  = 16 // root page 8 (0: the page is in the value, after these fields), sequence 8
	// boltLongFreelist in a freelist page's count means that the real count is the first element.
	boltLongFreelist = 0xFFFF

	boltBranch     = 0x01
	boltLeaf       = 0x02
	boltFreelist   = 0x10
	boltNoFreelist = ^uint64(0) // boltMeta.freelistPage of a file without a freelist
	boltBucketFlag = 0x01       // leaf element: the value is a bucket
)

// boltPageFlags returns the type of a page: boltBranch, boltLeaf or boltFreelist.
func boltPageFlags(page []byte) uint16 { return binary.NativeEndian.Uint16(page[8:]) }

// boltElementCount returns the number of elements on a page.
func boltElementCount(page []byte) int { return int(binary.NativeEndian.Uint16(page[10:])) }

// leafElement is a decoded element of a leaf page. Its offsets are relative to the page, and may lie outside a corrupt one.
type leafElement struct {
	isBucket   bool
	keyStart   int
	valueStart int // also the end of the key
	valueEnd   int
}

// leafElementAt decodes the element at a byte offset of a leaf page.
func leafElementAt(page []byte, offset int) leafElement {
	flags := binary.NativeEndian.Uint32(page[offset:])
	keyStart := offset + int(binary.NativeEndian.Uint32(page[offset+4:]))
	keySize := int(binary.NativeEndian.Uint32(page[offset+8:]))
	valueSize := int(binary.NativeEndian.Uint32(page[offset+12:]))
	return leafElement{
		isBucket:   flags&boltBucketFlag != 0,
		keyStart:   keyStart,
		valueStart: keyStart + keySize,
		valueEnd:   keyStart + keySize + valueSize,
	}
}

// branchElementAt is leafElementAt for a branch page.
func branchElementAt(page []byte, offset int) (keyStart, keyEnd int, child uint64) {
	keyStart = offset + int(binary.NativeEndian.Uint32(page[offset:]))
	keyEnd = keyStart + int(binary.NativeEndian.Uint32(page[offset+4:]))
	return keyStart, keyEnd, binary.NativeEndian.Uint64(page[offset+8:])
}

// boltMeta is the content of a meta page.
type boltMeta struct {
	pageSize     int64
	rootPage     uint64
	freelistPage uint64
	pageCount    uint64 // number of allocated pages, including free ones
	txid         uint64

	encoded [boltMetaSize]byte // bbolt's part of the page
	sums    *pageSums          // nil if the page has none
}

// parseMeta decodes a meta page. ok is false if the page is invalid.
func parseMeta(page []byte) (m boltMeta, ok bool) {
	u32 := func(offset int) uint32 { return binary.NativeEndian.Uint32(page[boltMetaOffset+offset:]) }
	u64 := func(offset int) uint64 { return binary.NativeEndian.Uint64(page[boltMetaOffset+offset:]) }

	sum := fnv.New64a()
	sum.Write(page[boltMetaOffset:boltMetaChecksumOffset])
	if u32(0) != boltMagic || sum.Sum64() != u64(56) {
		return boltMeta{}, false
	}

	m = boltMeta{
		pageSize:     int64(u32(8)),
		rootPage:     u64(16),
		freelistPage: u64(32),
		pageCount:    u64(40),
		txid:         u64(48),
		encoded:      [boltMetaSize]byte(page),
		sums:         parseSums(page),
	}
	return m, m.pageSize >= boltMinPageSize && m.pageSize <= boltMaxPageSize
}

// readMeta returns the newest valid meta page of a file. The offset of the second one is the page size of the host that
// created the file. If the first one does not provide that size, readMeta tries all sizes, as bbolt does.
func readMeta(h io.ReaderAt) (newest boltMeta, err error) {
	found := false
	foreign := true // no page has bbolt's magic number
	for offset := int64(0); offset <= boltMaxPageSize; offset = max(2*offset, boltMinPageSize) {
		if found && offset != newest.pageSize {
			continue
		}

		page := make([]byte, sumsEnd)
		if _, err := h.ReadAt(page, offset); err != nil && !errors.Is(err, io.EOF) {
			return newest, fmt.Errorf("read data file: %w", err)
		}
		if binary.NativeEndian.Uint32(page[boltMetaOffset:]) == boltMagic {
			foreign = false
		}
		m, ok := parseMeta(page)
		isNewest := !found || m.txid > newest.txid
		if ok && isNewest {
			found = true
			newest = m
		}
	}

	switch {
	case foreign:
		return newest, ErrNotDataFile
	case !found:
		return newest, fmt.Errorf("%w: no meta page is valid", ErrCorrupt)
	}
	return newest, nil
}

// checkBeforeOpen returns an error if the file at path is not a bbolt file, or if bbolt cannot safely open it. A file may
// be shorter than its newest valid meta page says. Or it may be corrupt and have no free list: bbolt then follows all
// references to find the free pages, in its own goroutine, where a fault would crash the process.
func checkBeforeOpen(path string, files vfs.FS) error {
	handle, err := files.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		if errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return fmt.Errorf("open data file: %w", err)
	}
	defer handle.Close()

	info, err := handle.Stat()
	switch {
	case err != nil:
		return fmt.Errorf("stat data file: %w", err)
	case !info.Mode().IsRegular():
		return fmt.Errorf("%w: not a regular file", ErrNotDataFile)
	case info.Size() == 0:
		return fmt.Errorf("%w: it is empty", ErrCorrupt)
	}

	m, err := readMeta(handle)
	if err != nil {
		return err
	}
	if needed := int64(m.pageCount) * m.pageSize; info.Size() < needed {
		return fmt.Errorf("%w: %d bytes long, %d are in use", ErrCorrupt, info.Size(), needed)
	}
	if m.freelistPage != boltNoFreelist {
		// bbolt panics on a corrupt free list after it has mapped the file, and nothing could then release that map.
		_, err := newPageWalker(handle, m).readFreelist()
		return err
	}

	// Read the file sequentially into the page cache, because the pages of a tree are scattered.
	if _, err := io.Copy(io.Discard, handle); err != nil {
		return fmt.Errorf("read data file: %w", err)
	}
	return newPageWalker(handle, m).checkStructure(context.Background())
}

// pageWalker reads the pages that belong to one meta page, and returns an error for the first page that could make bbolt
// crash or loop. If the file is being written, a read transaction must keep these pages from being reused.
type pageWalker struct {
	source io.ReaderAt
	meta   boltMeta
	seen   []bool // by page; each page may be used only once
}

// pagesInUse returns for each page whether it belongs to the tree or holds the freelist.
func (w *pageWalker) pagesInUse(ctx context.Context) ([]bool, error) {
	if w.meta.freelistPage == boltNoFreelist {
		return w.seen, w.checkTree(ctx, w.meta.rootPage)
	}

	free, err := w.readFreelist()
	if err != nil {
		return nil, err
	}
	inUse := slices.Repeat([]bool{true}, int(w.meta.pageCount))
	for _, id := range free {
		inUse[id] = false
	}
	return inUse, nil
}

// checkStructure checks all pages, that each is either in use or free, and the order of the keys.
func (w *pageWalker) checkStructure(ctx context.Context) error {
	if err := w.checkTree(ctx, w.meta.rootPage); err != nil {
		return err
	}
	if _, err := w.readFreelist(); err != nil {
		return err
	}
	if i := slices.Index(w.seen[metaPageCount:], false); i >= 0 && w.meta.freelistPage != boltNoFreelist {
		return fmt.Errorf("page %d: %w: it is neither in use nor free", metaPageCount+i, ErrCorrupt)
	}

	clear(w.seen)
	_, err := w.checkKeyOrder(ctx, w.meta.rootPage, nil /* lower */, nil /* upper */)
	return err
}

// checkDirectory checks the pages that are read when a file is opened: bbolt's directory of buckets, and the named
// buckets. bbolt would loop forever if they formed a cycle.
func (w *pageWalker) checkDirectory(buckets ...[]byte) error {
	pending := []uint64{w.meta.rootPage}
	var roots []uint64
	for len(pending) > 0 {
		id := pending[len(pending)-1]
		page, err := w.readPage(id)
		if err != nil {
			return err
		}
		children, err := appendChildren(nil, page, true /* canNest */)
		if err != nil {
			return fmt.Errorf("page %d: %w", id, err)
		}

		pending = pending[:len(pending)-1]
		if boltPageFlags(page) == boltBranch {
			pending = append(pending, children...)
			continue
		}
		roots = appendRoots(roots, page, buckets)
	}

	for _, root := range roots {
		if err := w.checkTree(context.Background(), root); err != nil {
			return err
		}
	}
	return nil
}

// appendRoots appends the root pages of those named buckets that are in a leaf page of the directory. The page must be
// checked already.
func appendRoots(dst []uint64, page []byte, buckets [][]byte) []uint64 {
	end := boltHeaderSize + boltElementCount(page)*boltElementSize
	for offset := boltHeaderSize; offset < end; offset += boltElementSize {
		e := leafElementAt(page, offset)
		if !e.isBucket {
			continue
		}
		root := binary.NativeEndian.Uint64(page[e.valueStart:])
		matchesKey := func(name []byte) bool { return bytes.Equal(name, page[e.keyStart:e.valueStart]) }
		if root != 0 && slices.ContainsFunc(buckets, matchesKey) {
			dst = append(dst, root)
		}
	}
	return dst
}

func newPageWalker(source io.ReaderAt, m boltMeta) *pageWalker {
	return &pageWalker{source: source, meta: m, seen: make([]bool, m.pageCount)}
}

// unreadablePageError describes a failed read. A bad sector and a truncated file count as corruption.
func unreadablePageError(id uint64, err error) error {
	if errors.Is(err, syscall.EIO) || errors.Is(err, io.EOF) {
		err = fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return fmt.Errorf("read page %d: %w", id, err)
}

// readPage reads page id with its overflow pages, and checks its header.
func (w *pageWalker) readPage(id uint64) (page []byte, err error) {
	if id < metaPageCount || id >= w.meta.pageCount {
		return nil, fmt.Errorf("page %d: %w: there are %d", id, ErrCorrupt, w.meta.pageCount)
	}

	page = make([]byte, w.meta.pageSize)
	offset := int64(id) * w.meta.pageSize
	if _, err := w.source.ReadAt(page, offset); err != nil {
		return nil, unreadablePageError(id, err)
	}

	overflow := uint64(binary.NativeEndian.Uint32(page[12:]))
	if got := binary.NativeEndian.Uint64(page); got != id || id+overflow >= w.meta.pageCount {
		return nil, fmt.Errorf("page %d: %w: page %d, with %d more", id, ErrCorrupt, got, overflow)
	}
	for i := id; i <= id+overflow; i++ {
		if w.seen[i] {
			return nil, fmt.Errorf("page %d: %w: it is used twice", i, ErrCorrupt)
		}
		w.seen[i] = true
	}

	if overflow > 0 {
		page = make([]byte, w.meta.pageSize*int64(1+overflow))
		if _, err := w.source.ReadAt(page, offset); err != nil {
			return nil, unreadablePageError(id, err)
		}
	}
	return page, nil
}

// checkTree checks the pages at and below root. It ends even if they form a cycle, because it reads no page twice.
func (w *pageWalker) checkTree(ctx context.Context, root uint64) error {
	pending := []uint64{root}
	for len(pending) > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}

		id := pending[len(pending)-1]
		page, err := w.readPage(id)
		if err != nil {
			return err
		}
		pending, err = appendChildren(pending[:len(pending)-1], page, true /* canNest */)
		if err != nil {
			return fmt.Errorf("page %d: %w", id, err)
		}
	}
	return nil
}

// checkKeyOrder checks that the keys at and below a page are in ascending order, in [lower, upper), and returns the last
// one. It also checks the buckets inside. All references must have been checked by checkTree.
func (w *pageWalker) checkKeyOrder(ctx context.Context, id uint64, lower, upper []byte) (last []byte, err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	page, err := w.readPage(id)
	if err != nil {
		return nil, err
	}

	branch := boltPageFlags(page) == boltBranch
	count := boltElementCount(page)
	element := func(i int) (key []byte, child uint64) {
		offset := boltHeaderSize + i*boltElementSize
		if branch {
			keyStart, keyEnd, childPage := branchElementAt(page, offset)
			return page[keyStart:keyEnd], childPage
		}

		e := leafElementAt(page, offset)
		if e.isBucket {
			child = binary.NativeEndian.Uint64(page[e.valueStart:])
		}
		return page[e.keyStart:e.valueStart], child
	}

	last = lower
	for i := range count {
		key, child := element(i)
		order := bytes.Compare(last, key)
		tooLow := order > 0 || (order == 0 && i > 0)
		tooHigh := upper != nil && bytes.Compare(key, upper) >= 0
		if tooLow || tooHigh {
			return nil, fmt.Errorf("page %d: %w: its keys are out of order", id, ErrCorrupt)
		}

		last = key
		switch {
		case branch:
			childUpper := upper
			if i+1 < count {
				childUpper, _ = element(i + 1)
			}
			last, err = w.checkKeyOrder(ctx, child, key, childUpper)
		case child != 0:
			_, err = w.checkKeyOrder(ctx, child, nil /* lower */, nil /* upper */)
		}
		if err != nil {
			return nil, err
		}
	}
	return last, nil
}

// appendChildren checks that all elements of a page lie within it, and appends the pages that they refer to. canNest is
// false for an inline bucket, which can have neither branches nor nested buckets.
func appendChildren(dst []uint64, page []byte, canNest bool) ([]uint64, error) {
	if len(page) < boltHeaderSize {
		return dst, fmt.Errorf("%w: %d bytes", ErrCorrupt, len(page))
	}
	flags := boltPageFlags(page)
	count := boltElementCount(page)
	validBranch := flags == boltBranch && count > 0 && canNest
	if flags != boltLeaf && !validBranch {
		return dst, fmt.Errorf("%w: type %#x, %d elements", ErrCorrupt, flags, count)
	}
	end := boltHeaderSize + count*boltElementSize
	if end > len(page) {
		return dst, fmt.Errorf("%w: %d elements in %d bytes", ErrCorrupt, count, len(page))
	}

	for offset := boltHeaderSize; offset < end; offset += boltElementSize {
		if flags == boltBranch {
			keyStart, keyEnd, child := branchElementAt(page, offset)
			if keyStart < end || keyEnd > len(page) {
				return dst, fmt.Errorf("%w: a key lies outside of the page", ErrCorrupt)
			}
			dst = append(dst, child)
			continue
		}

		e := leafElementAt(page, offset)
		if e.keyStart < end || e.valueEnd > len(page) {
			return dst, fmt.Errorf("%w: a key or value lies outside of the page", ErrCorrupt)
		}
		if !e.isBucket {
			continue
		}

		var err error
		dst, err = appendBucket(dst, page[e.valueStart:e.valueEnd], canNest)
		if err != nil {
			return dst, err
		}
	}
	return dst, nil
}

// appendBucket appends the root page of a bucket, or checks the content of an inline bucket.
func appendBucket(dst []uint64, value []byte, allowed bool) ([]uint64, error) {
	if !allowed || len(value) < boltBucketSize {
		return dst, fmt.Errorf("%w: a bucket of %d bytes", ErrCorrupt, len(value))
	}
	if root := binary.NativeEndian.Uint64(value); root != 0 {
		return append(dst, root), nil
	}
	return appendChildren(dst, value[boltBucketSize:], false /* canNest */)
}

// readFreelist checks and returns the list of free pages. After checkTree, it also finds those that are in use.
func (w *pageWalker) readFreelist() (free []uint64, err error) {
	if w.meta.freelistPage == boltNoFreelist {
		return nil, nil
	}
	page, err := w.readPage(w.meta.freelistPage)
	if err != nil {
		return nil, err
	}

	flags := boltPageFlags(page)
	count := uint64(boltElementCount(page))
	ids := page[boltHeaderSize:]
	if count == boltLongFreelist {
		count = binary.NativeEndian.Uint64(ids)
		ids = ids[8:]
	}
	if flags != boltFreelist || count > uint64(len(ids)/8) {
		return nil, fmt.Errorf("free list: %w: type %#x, %d pages in %d bytes", ErrCorrupt, flags, count, len(ids))
	}

	free = make([]uint64, count)
	for i := range free {
		id := binary.NativeEndian.Uint64(ids[8*i:])
		outOfRange := id < metaPageCount || id >= w.meta.pageCount
		if outOfRange || w.seen[id] {
			return nil, fmt.Errorf("free list: %w: page %d is not free", ErrCorrupt, id)
		}
		w.seen[id] = true
		free[i] = id
	}
	return free, nil
}
