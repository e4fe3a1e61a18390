package store

import (
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/bbolt"
)

const (
	// syncStepBytes is how much is written before waiting for the disk.
	syncStepBytes = 256 << 10
	// metaPageCount is the number of meta pages. A transaction writes one of them last, and bbolt lets no other transaction
	// begin or end meanwhile.
	metaPageCount = 2
)

// pageWriter intercepts bbolt's page writes in order to pace and check them, and to maintain their sums (see
// pagesums.go).
//
// bbolt writes all pages in one burst and then syncs. All other syncs, such as the log's, wait until the disk has written
// them: 25 ms for 2,000 pages. If at most syncStepBytes is pending at a time, they wait for 4 ms, and the commit takes
// little longer.
//
// Before it writes, bbolt fills a buffer for each page, which takes 0.2 s for a large transaction. It keeps the buffers for
// the next transaction of the same file. The pageWriter pauses between buffers, and shares them among all files, because
// few files are written at a time.
type pageWriter struct {
	bboltWriteAt func(b []byte, offset int64) (int, error) // bbolt's original function
	isFree       func(page uint64) bool                    // see bboltFields
	diskWaiter   diskWaiter
	dataOffset   int64    // offset of the first page after the meta pages
	pacer        *pacer   // paces the current commit; nil means no pauses
	maps         *fileMap // the memory maps, which must cover all pages before readers see them
	fileSize     int64    // size of the file as of the last commit

	handle       *os.File
	pageSize     int64
	freedBy      func(txid int) []uint64 // see bboltFields
	sumsChange   pageSums                // as in commit, including the writes of the current commit
	unsummedTxID int                     // the current commit, until its freed pages are subtracted; otherwise 0

	// Readers may use only these fields.
	lastTxID    atomic.Int64             // id of the last commit that is durable
	lastCommit  atomic.Pointer[commit]   // the last commit that is visible; in the fallback, the one at which the file was opened
	initialSums atomic.Pointer[pageSums] // the sums when the file was opened, or nil while they are unknown

	buffers *sync.Pool // bbolt's own pool, or nil if this version has none
}

// diskWaiter makes a writer wait for the disk after each syncStepBytes.
type diskWaiter struct {
	wait         func() error // waits until the disk has received all written data
	pendingBytes int          // bytes written since the last wait
}

// addWritten counts n more bytes. After each syncStepBytes it waits for the disk, and returns true. The caller must
// handle the error: the kernel reports a write error only once, so a later sync would succeed.
func (d *diskWaiter) addWritten(n int) (waited bool, err error) {
	d.pendingBytes += n
	if d.pendingBytes < syncStepBytes {
		return false, nil
	}
	d.pendingBytes = 0
	return true, d.wait()
}

// pageBuffers pools the unused page buffers of all files.
var pageBuffers sync.Pool

// attach makes the database write its pages with w.
func (w *pageWriter) attach(db *bbolt.DB, fields bboltFields, handle *os.File, maps *fileMap) {
	w.maps = maps
	w.bboltWriteAt = *fields.writeAt
	w.isFree = fields.isFree
	w.freedBy = fields.freedBy
	w.handle = handle
	w.pageSize = int64(db.Info().PageSize)
	w.dataOffset = metaPageCount * w.pageSize
	w.diskWaiter.wait = func() error { return waitForDisk(handle) }
	*fields.writeAt = w.writeAt
	if fields.pagePool != nil {
		w.shareBuffers(fields.pagePool, db.Info().PageSize)
	}
}

// shareBuffers makes bbolt take its buffers from pageBuffers, and pause before each one.
func (w *pageWriter) shareBuffers(pool *sync.Pool, size int) {
	w.buffers = pool
	allocate := pool.New
	pool.New = func() any {
		if w.pacer != nil {
			w.pacer.workDone += workPerBuffer
			w.pacer.maybePause()
		}
		if b, ok := pageBuffers.Get().([]byte); ok && len(b) == size {
			return b
		}
		return allocate()
	}
}

// setPacer sets the pacer for the next transaction.
func (w *pageWriter) setPacer(p *pacer) {
	w.pacer = p
	w.diskWaiter.pendingBytes = 0
}

// commit commits a transaction, and releases its buffers for other files.
func (w *pageWriter) commit(tx *bbolt.Tx) error {
	db := tx.DB()
	id := tx.ID()
	w.unsummedTxID = id
	err := tx.Commit()
	if err == nil {
		w.lastTxID.Store(int64(id))
	}

	// In the fallback, writeAt is not attached and has not seen the new size.
	if err == nil && w.bboltWriteAt == nil {
		err = w.readFileSize(db)
	}

	if w.buffers != nil {
		emptyPool(w.buffers, func(b any) { pageBuffers.Put(b) })
	}
	return err
}

// readFileSize updates fileSize from the last commit.
func (w *pageWriter) readFileSize(db *bbolt.DB) error {
	return db.View(func(tx *bbolt.Tx) error {
		w.fileSize = tx.Size()
		return nil
	})
}

// emptyPool removes all elements from a pool, except for those that are cached on other processors. No other goroutine may
// use the pool meanwhile.
func emptyPool(pool *sync.Pool, visit func(any)) {
	// Without New, Get returns nil once the pool is empty.
	allocate := pool.New
	defer func() { pool.New = allocate }()
	pool.New = nil
	for b := pool.Get(); b != nil; b = pool.Get() {
		visit(b)
	}
}

// checkChildren returns an error if page is a branch page that points to a free page.
//
// bbolt finds the parent's pointer to a changed page by that page's first key. If either copy of the key is corrupt, it adds
// a second pointer and keeps the old one. Reads would then return outdated records, whose checksums are valid.
func (w *pageWriter) checkChildren(page []byte) error {
	if boltPageFlags(page) != boltBranch {
		return nil
	}
	for i := range boltElementCount(page) {
		_, _, child := branchElementAt(page, boltHeaderSize+i*boltElementSize)
		if w.isFree(child) {
			return fmt.Errorf("page %d: %w: it is both in use and free", child, ErrCorrupt)
		}
	}
	return nil
}

// subtractFreedPages removes the pages that a transaction has freed from the sums. bbolt does not overwrite them before
// the next transaction.
func (w *pageWriter) subtractFreedPages(txid int) error {
	pages := w.freedBy(txid)
	slices.Sort(pages)

	var freed pageSums
	buffer := make([]byte, int64(min(len(pages), stripePages))*w.pageSize)
	for len(pages) > 0 {
		n := 1
		for n < min(len(pages), stripePages) && pages[n] == pages[0]+uint64(n) {
			n++
		}

		run := buffer[:int64(n)*w.pageSize]
		if _, err := w.handle.ReadAt(run, int64(pages[0])*w.pageSize); err != nil {
			return unreadablePageError(pages[0], err)
		}
		freed.add(pages[0], run, w.pageSize)
		pages = pages[n:]

		if w.pacer != nil {
			w.pacer.maybePause()
		}
	}

	w.sumsChange = w.sumsChange.minus(freed)
	return nil
}

// writeAt replaces bbolt's write function.
func (w *pageWriter) writeAt(b []byte, offset int64) (int, error) {
	// All pages are freed before the first one is written.
	if txid := w.unsummedTxID; txid != 0 {
		w.unsummedTxID = 0
		if err := w.subtractFreedPages(txid); err != nil {
			return 0, err
		}
	}

	if w.pacer != nil {
		w.pacer.store.writeProgress.end() // waiting for the disk does not count as being stuck
	}
	if offset < w.dataOffset {
		return w.writeMeta(b, offset)
	}

	if err := w.checkChildren(b); err != nil {
		return 0, err
	}
	w.sumsChange.add(uint64(offset/w.pageSize), b, w.pageSize)
	n, err := w.bboltWriteAt(b, offset)
	if err != nil {
		return n, err
	}

	waited, err := w.diskWaiter.addWritten(n)
	if err != nil {
		return n, err
	}
	if w.pacer != nil {
		w.pacer.workDone += int64(n) / w.pageSize * workPerPage
		if waited {
			w.pacer.maybePause()
		}
	}
	return n, nil
}

// writeMeta adds the sums to a meta page, and writes it. From then on, readers see the commit.
func (w *pageWriter) writeMeta(page []byte, offset int64) (int, error) {
	m, ok := parseMeta(page)
	if !ok {
		return 0, errUnsupportedBbolt
	}
	w.fileSize = int64(m.pageCount) * m.pageSize
	if err := w.maps.grow(w.fileSize); err != nil {
		return 0, err
	}

	if initial := w.initialSums.Load(); initial != nil {
		initial.plus(w.sumsChange).putInto(page)
	}
	n, err := w.bboltWriteAt(page, offset)
	if err == nil {
		w.lastCommit.Store(&commit{meta: m, sumsChange: w.sumsChange})
	}
	return n, err
}
