package store

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sort"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"
)

const (
	// maxPrefetchBytes limits one read-ahead request. Linux truncates a request to the device's read-ahead size, for which
	// this is the default.
	maxPrefetchBytes = 128 << 10
	// maxBranchLevels stops the descent in a corrupt tree that has a cycle.
	maxBranchLevels = 64
)

// leafPrefetcher makes the kernel read the leaf pages of many keys concurrently, instead of one page fault at a time. It
// finds them through the branch pages, which are few and usually cached. On a cold file, that saves a third of the store's
// CPU time per put.
//
// It sees the tree as of the start of the bucket's transaction, and is valid until that ends. Use it within catchFaults.
type leafPrefetcher struct {
	data         []byte // the memory map of the file
	pageSize     uint64
	root         uint64
	branchLevels int      // 0 if there is nothing to prefetch
	pages        []uint64 // added since the last flush
}

// newLeafPrefetcher returns a prefetcher for a bucket of f. It does nothing in the fallback, which has no access to the
// memory map.
func newLeafPrefetcher(f *file, b *bbolt.Bucket) *leafPrefetcher {
	p := &leafPrefetcher{pageSize: uint64(f.pageSize), root: uint64(b.Root())}
	if f.fallback || p.root == 0 { // a tiny bucket is stored inline, without a root page
		return p
	}

	// All leaves are at the same depth, so measure it along the leftmost path.
	p.data = f.maps.current(b.Tx().Size())
	id := p.root
	for p.branchLevels < maxBranchLevels && p.isBranch(id) {
		p.branchLevels++
		id = p.child(id, nil /* key */)
	}
	return p
}

func (p *leafPrefetcher) isBranch(id uint64) bool {
	return boltPageFlags(p.data[id*p.pageSize:]) == boltBranch
}

// child returns the child of a branch page that covers key.
func (p *leafPrefetcher) child(id uint64, key []byte) uint64 {
	page := branchPage(p.data[id*p.pageSize:])
	return page.child(page.search(key))
}

// branchPage is the memory map from the start of a branch page on. See pages.go for the layout.
type branchPage []byte

func (b branchPage) key(i int) []byte {
	element := b[boltHeaderSize+i*boltElementSize:]
	offset := binary.NativeEndian.Uint32(element)
	length := binary.NativeEndian.Uint32(element[4:])
	return element[offset:][:length]
}

func (b branchPage) child(i int) uint64 {
	return binary.NativeEndian.Uint64(b[boltHeaderSize+i*boltElementSize+8:])
}

// search returns the index of the child that covers key.
func (b branchPage) search(key []byte) int {
	above := sort.Search(boltElementCount(b), func(i int) bool { return bytes.Compare(b.key(i), key) > 0 })
	return max(above-1, 0)
}

// addSiblings queues the leaf page of key, and the later ones with the same parent. It returns the first key beyond them, or nil
// if they are the last.
func (p *leafPrefetcher) addSiblings(key []byte) (end []byte) {
	if p.branchLevels == 0 {
		return nil
	}
	page := branchPage(p.data[p.root*p.pageSize:])
	for range p.branchLevels - 1 {
		i := page.search(key)
		if i+1 < boltElementCount(page) {
			end = page.key(i + 1)
		}
		page = p.data[page.child(i)*p.pageSize:]
	}

	for i := page.search(key); i < boltElementCount(page); i++ {
		p.pages = append(p.pages, page.child(i))
	}
	return end
}

// add queues the leaf page that holds key, or would hold it.
func (p *leafPrefetcher) add(key []byte) {
	if p.branchLevels == 0 {
		return
	}
	id := p.root
	for range p.branchLevels {
		id = p.child(id, key)
	}
	if n := len(p.pages); n == 0 || p.pages[n-1] != id {
		p.pages = append(p.pages, id)
	}
}

// flush starts reading the queued pages in the background. Adjacent pages share a request.
func (p *leafPrefetcher) flush() {
	pages := p.pages
	p.pages = p.pages[:0]
	slices.Sort(pages)

	for len(pages) > 0 {
		n := 1
		for n < len(pages) {
			adjacent := pages[n] <= pages[n-1]+1
			runBytes := (pages[n] - pages[0]) * p.pageSize
			if !adjacent || runBytes >= maxPrefetchBytes {
				break
			}
			n++
		}

		// Unlike fadvise, madvise exists on every Unix. If it fails, the pages are read on demand.
		start := pages[0] * p.pageSize
		end := (pages[n-1] + 1) * p.pageSize
		_ = unix.Madvise(p.data[start:end], unix.MADV_WILLNEED)
		pages = pages[n:]
	}
}
