package store

import (
	"fmt"
	"os"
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

// pageWriter intercepts bbolt's page writes in order to pace and check them.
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

	lastTxID atomic.Int64 // id of the last commit; the only field that readers may use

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
	w.dataOffset = metaPageCount * int64(db.Info().PageSize)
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

// writeAt replaces bbolt's write function.
func (w *pageWriter) writeAt(b []byte, offset int64) (int, error) {
	if err := w.checkChildren(b); err != nil {
		return 0, err
	}

	if offset < w.dataOffset {
		// After this page is written, readers use the new size of the file.
		if m, ok := parseMeta(b); ok {
			w.fileSize = int64(m.pageCount) * m.pageSize
			if err := w.maps.grow(w.fileSize); err != nil {
				return 0, err
			}
		}
	}

	if w.pacer != nil {
		w.pacer.store.writeProgress.end() // waiting for the disk does not count as being stuck
	}
	n, err := w.bboltWriteAt(b, offset)
	if err != nil || offset < w.dataOffset {
		return n, err
	}

	waited, err := w.diskWaiter.addWritten(n)
	if err != nil {
		return n, err
	}
	if waited && w.pacer != nil {
		w.pacer.maybePause()
	}
	return n, nil
}
