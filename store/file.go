package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/bbolt"
	berrors "go.etcd.io/bbolt/errors"

	"github.com/kvd-io/kvd/store/vfs"
)

// maxIdleReaders limits the number of read transactions that are kept open for reuse.
const maxIdleReaders = 32

// file is an open data file: a bbolt database and a pool of read transactions. When it is replaced, it is retired: it
// accepts no new users, and the last user closes it.
//
//	open --retire--> retired --last removeUser--> closed
//
// Users are a reference count, which keeps the memory map valid while they read from it. A reader counts as a user from
// acquireReader to releaseReader, but not while it is in the pool. A pooled reader still sees the commit at which it began,
// so each checkpoint empties the pool (expireReaders).
//
// bbolt panics on corrupt pages, and a disk error in a memory map is a fault. catchFaults turns both into errors. If bbolt
// held its locks at the time, the file is "broken": it begins no more transactions, and is closed without bbolt (abandon).
type file struct {
	db     *bbolt.DB
	handle *os.File   // opened by bbolt; abandon closes it when bbolt cannot
	writer pageWriter // used by the owner of the write transaction only
	maps   fileMap    // used by the owner of the write transaction only

	fallback bool // see fileOptions
	pageSize int64
	format   atomic.Uint32
	verified atomic.Bool // see verify.go

	inconsistency atomic.Pointer[string] // see Store.Inconsistency

	foreignRuns atomic.Pointer[foreignRuns]

	// generation counts the calls of expireReaders, one after each commit. Pooled transactions of an earlier generation
	// show an older state, and keep old pages from being reused.
	generation        atomic.Uint64
	lastReplacedBytes atomic.Int64 // bytes of the pages that the last checkpoint has replaced
	turnoverBytes     atomic.Int64 // see recordReplacedPages
	openSnapshots     atomic.Int32 // number of streaming snapshots and running checks

	mu          sync.Mutex // guards the fields below
	idleReaders []*fileReader
	userCount   int
	retired     bool
	broken      bool // bbolt has panicked while it held its locks, so they stay locked

	closed   chan struct{} // closed after the file was closed
	closeErr error         // result of closing the file; set before closed
}

// fileOptions are the options of openFile.
type fileOptions struct {
	fs        vfs.FS
	mmapBytes int64
	timeout   time.Duration
	noSync    bool // set while building a file that is synced at the end
	fallback  bool // use only the public API of bbolt; see testedBboltVersions
}

// openFile opens the data file at path, and checks that it was written by kvd and is complete. If create is true, it
// creates a new file.
func openFile(path string, opts fileOptions, create bool) (_ *file, err error) {
	f := &file{fallback: opts.fallback, closed: make(chan struct{})}
	if !create {
		if err := catchFaults(func() error { return checkBeforeOpen(path, opts.fs) }); err != nil {
			return nil, err
		}
	}

	options := &bbolt.Options{
		Timeout:         opts.timeout,
		FreelistType:    bbolt.FreelistMapType,
		InitialMmapSize: int(opts.mmapBytes),
		NoSync:          opts.noSync,
		NoGrowSync:      opts.noSync,
		// Otherwise bbolt would write a missing freelist while opening the file; see syncMetaPages.
		NoFreelistSync: !create,
		OpenFile: func(name string, flag int, perm os.FileMode) (*os.File, error) {
			if !create {
				flag &^= os.O_CREATE
			}
			h, err := opts.fs.OpenFile(name, flag, perm)
			if err == nil {
				f.handle = h
			}
			return h, err
		},
	}

	err = catchFaults(func() error {
		f.db, err = bbolt.Open(path, 0o600, options)
		if err != nil {
			return err
		}
		// Store the page size now: db.Info panics after the database was closed.
		f.pageSize = int64(f.db.Info().PageSize)
		if f.fallback {
			return nil
		}

		fields, err := bboltFieldsOf(f.db)
		if err != nil {
			return err
		}
		f.maps.attach(fields, f.handle)
		f.writer.attach(f.db, fields, f.handle, &f.maps)
		return nil
	})
	if err != nil {
		f.abandon()
		return nil, openError(err)
	}
	defer func() {
		if err != nil {
			f.retire()
		}
	}()

	m, err := readMeta(f.handle)
	if err != nil {
		return f, err
	}
	f.writer.lastCommit.Store(&commit{meta: m})
	if create {
		return f, catchFaults(func() error { return f.initialize(m) })
	}
	if !f.fallback {
		f.writer.initialSums.Store(m.sums)
	}

	if err := newPageWalker(f.handle, m).checkDirectory(bucketsReadAtOpen...); err != nil {
		return f, err
	}
	return f, catchFaults(func() error {
		return f.db.View(func(tx *bbolt.Tx) error {
			f.writer.fileSize = tx.Size()
			f.writer.lastTxID.Store(int64(tx.ID()))
			format, err := checkFormat(tx)
			f.format.Store(format)
			return err
		})
	})
}

// initialize turns the empty database with the meta page m into a data file.
func (f *file) initialize(m boltMeta) error {
	f.format.Store(oldestFormat)
	f.verified.Store(true)
	if !f.fallback {
		sums, err := sumPages(context.Background(), f.handle, m, allParts, func([]byte) error { return nil })
		if err != nil {
			return err
		}
		f.writer.initialSums.Store(&sums)
	}

	tx, err := f.beginTx(true /* writable */)
	if err != nil {
		return err
	}
	if err := initFile(tx); err != nil {
		_ = tx.Rollback()
		return err
	}
	return f.writer.commit(tx)
}

// syncMetaPages makes the visible content of the file durable. The last process may have died between writing a meta page
// and syncing it, or the sync may have failed. Then the page is only in the page cache. bbolt would overwrite pages that
// the previous meta page needs, and the log would be truncated although its entries are not in the file on disk.
func (f *file) syncMetaPages() error {
	// Rewrite the pages to mark them dirty, so that the sync writes them out.
	metas := make([]byte, metaPageCount*f.pageSize)
	if _, err := f.handle.ReadAt(metas, 0); err != nil {
		return fmt.Errorf("make data file durable: %w", err)
	}
	if _, err := f.handle.WriteAt(metas, 0); err != nil {
		return fmt.Errorf("make data file durable: %w", err)
	}
	if err := f.db.Sync(); err != nil {
		return fmt.Errorf("make data file durable: %w", err)
	}
	return nil
}

// openError translates bbolt's errors.
func openError(err error) error {
	switch {
	case errors.Is(err, berrors.ErrTimeout):
		return ErrInUse
	case errors.Is(err, berrors.ErrInvalid), errors.Is(err, berrors.ErrVersionMismatch):
		return fmt.Errorf("%w: %w", ErrNotDataFile, err)
	case errors.Is(err, berrors.ErrChecksum):
		return fmt.Errorf("%w: %w", ErrCorrupt, err)
	case errors.Is(err, syscall.ENOMEM):
		return mapError(err)
	}
	return err
}

// beginReadTx begins a read transaction. Call it within catchFaults, and roll back even after a panic, because an open
// transaction keeps the file from being closed.
func (f *file) beginReadTx() (*bbolt.Tx, error) { return f.beginTx(false /* writable */) }

// beginTx begins a transaction that sees the last commit. If the newest meta page becomes corrupt, bbolt silently returns
// to the commit before, which lacks writes that are no longer in memory.
func (f *file) beginTx(writable bool) (*bbolt.Tx, error) {
	if f.isBroken() { // Begin would block forever
		return nil, fmt.Errorf("%w: an earlier transaction could not read the data file", errInconsistent)
	}

	// Load the ID before Begin, because a concurrent commit may raise it.
	minID := f.writer.lastTxID.Load()
	if writable {
		minID++
	}

	panicked := true
	defer func() {
		if panicked {
			f.markBroken()
		}
	}()
	tx, err := f.db.Begin(writable)
	panicked = false
	if err != nil {
		return nil, err
	}

	if int64(tx.ID()) < minID {
		_ = tx.Rollback()
		return nil, fmt.Errorf("%w: the meta page of the last checkpoint is no longer valid", ErrCorrupt)
	}
	return tx, nil
}

// abandon closes the file when bbolt cannot.
func (f *file) abandon() {
	f.closeErr = f.maps.detach()
	if f.handle != nil {
		_ = syscall.Flock(int(f.handle.Fd()), syscall.LOCK_UN)
		_ = f.handle.Close()
	}
}

// addUser registers a user of the file, so that the file stays open. It returns false if the file is retired.
func (f *file) addUser() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.retired {
		return false
	}
	f.userCount++
	return true
}

// removeUser undoes addUser. The last user of a retired file closes it.
func (f *file) removeUser() {
	f.mu.Lock()
	f.userCount--
	last := f.retired && f.userCount == 0
	f.mu.Unlock()
	if last {
		f.close()
	}
}

// retire rejects new users, and closes the file once the last user is gone.
func (f *file) retire() {
	f.mu.Lock()
	if f.retired {
		f.mu.Unlock()
		return
	}
	f.retired = true
	idle := f.idleReaders
	f.idleReaders = nil
	last := f.userCount == 0
	f.mu.Unlock()

	for _, r := range idle {
		r.close()
	}
	if last {
		f.close()
	}
}

// close closes the file. It is called once, when no transaction is open.
func (f *file) close() {
	if f.isBroken() {
		f.abandon()
	} else {
		f.closeErr = errors.Join(catchFaults(f.db.Close), f.maps.unmap())
	}
	close(f.closed)
}

func (f *file) isBroken() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.broken
}

// markBroken records that bbolt has panicked while it held its locks: in a write transaction, or at the beginning of any
// transaction.
func (f *file) markBroken() {
	f.mu.Lock()
	f.broken = true
	f.mu.Unlock()
}

// expireReaders closes the pooled readers, so that later readers see the last commit.
func (f *file) expireReaders() {
	f.mu.Lock()
	f.generation.Add(1)
	idle := f.idleReaders
	f.idleReaders = nil
	f.mu.Unlock()
	for _, r := range idle {
		r.close()
	}
}

// acquireReader returns a reader that sees at least the last commit before expireReaders was last called. After
// errFileReplaced, the caller tries again with the store's new file.
func (f *file) acquireReader() (*fileReader, error) {
	f.mu.Lock()
	if f.retired {
		f.mu.Unlock()
		return nil, errFileReplaced
	}

	f.userCount++
	if n := len(f.idleReaders); n > 0 {
		r := f.idleReaders[n-1]
		f.idleReaders = f.idleReaders[:n-1]
		f.mu.Unlock()
		return r, nil
	}
	f.mu.Unlock()

	r, err := newFileReader(f)
	if err != nil {
		f.removeUser()
		return nil, err
	}
	return r, nil
}

// releaseReader returns a reader to the pool, or closes it.
func (f *file) releaseReader(r *fileReader) {
	f.mu.Lock()
	poolEnabled := !f.retired && !f.fallback
	reusable := poolEnabled && r.generation == f.generation.Load()
	keep := reusable && len(f.idleReaders) < maxIdleReaders
	if keep {
		f.idleReaders = append(f.idleReaders, r)
		f.userCount--
	}
	f.mu.Unlock()

	if !keep {
		r.close()
		f.removeUser()
	}
}

// sizeAndFreeBytes returns the size of the file and how much of it is free. Both are 0 if the file is closed.
func (f *file) sizeAndFreeBytes() (total, free int64) {
	info, err := f.handle.Stat()
	if err != nil {
		return 0, 0
	}
	free, _ = f.freeBytes()
	return info.Size(), free
}

// pageUse holds a file's page statistics, in bytes.
type pageUse struct {
	size    int64 // size of the file as of the last commit
	free    int64
	written int64 // by all transactions since the file was opened
}

// freeBytes returns how many bytes are on free pages, and how many of them the next checkpoint can use. It cannot use
// pages that the last checkpoint has replaced, because there may still be readers, nor any that were replaced since the
// oldest open snapshot began.
func (f *file) freeBytes() (total, usable int64) {
	stats := f.db.Stats()
	freeNow := int64(stats.FreePageN) * f.pageSize
	total = freeNow + int64(stats.PendingPageN)*f.pageSize
	if f.openSnapshots.Load() > 0 {
		return total, freeNow
	}
	return total, max(total-f.lastReplacedBytes.Load(), 0)
}

// pageUse returns the current use of pages. Only the goroutine that writes to the file may call it.
func (f *file) pageUse() pageUse {
	free, _ := f.freeBytes()
	stats := f.db.Stats()
	return pageUse{size: f.writer.fileSize, free: free, written: stats.TxStats.GetPageAlloc()}
}

// recordReplacedPages records the effect of a checkpoint, given the use of pages before it. Its turnover is the space that
// it has both freed and allocated, which a similar checkpoint will need again. A small checkpoint's turnover is
// negligible, and counts as 0.
func (f *file) recordReplacedPages(before pageUse) {
	after := f.pageUse()
	written := after.written - before.written
	growth := after.size - before.size
	replaced := after.free - before.free + written - growth
	f.lastReplacedBytes.Store(replaced)

	turnover := min(replaced, written)
	if turnover <= smallCheckpointBytes {
		turnover = 0
	}
	f.turnoverBytes.Store(turnover)
}

// catchFaults calls fn, and returns an error if bbolt panics because the file is corrupt, or if a read of the memory
// map fails.
func catchFaults(fn func() error) (err error) {
	defer recoverFault(&err, debug.SetPanicOnFault(true))
	return fn()
}

// catchWriteFaults is catchFaults for a function that changes the file.
func (f *file) catchWriteFaults(fn func() error) error {
	panicked := true
	err := catchFaults(func() error {
		err := fn()
		panicked = false
		return err
	})
	if panicked {
		f.markBroken()
	}
	return err
}

// recoverFault is the deferred part of catchFaults. Hot paths use it directly, because a closure would cost too much there.
func recoverFault(err *error, prevPanicOnFault bool) {
	debug.SetPanicOnFault(prevPanicOnFault)
	switch p := recover().(type) {
	case nil:
	case interface{ Addr() uintptr }: // a page of the memory map is unreadable
		*err = fmt.Errorf("read data file: %w: %v", ErrCorrupt, p)
	default:
		*err = fmt.Errorf("read data file: %w: %v", errInconsistent, p)
	}
}
