package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"

	"go.etcd.io/bbolt"
)

// A data file is "verified" once all its pages were found intact since it was opened:
//
//   - Open verifies small files itself. A large one would delay the start, so the caller runs Verify in the background.
//   - A received snapshot is verified before it is installed, and a sent one while it is read.
//   - A rewrite verifies the old file, because the copy gets new sums.
//
// Scrub then verifies one part at a time, to find later corruption.

const (
	// unverifiedSuffix names a file that exists while the data file is in use but not verified. Its size is the number of
	// processes in a row that have not finished the verification.
	unverifiedSuffix = ".unverified"
	// maxUnverifiedCrashes is the number of such processes after which Open verifies the data file first, whatever its
	// size. bbolt overflows the stack on a page cycle, which would otherwise end every process. One crash may be another
	// power loss, which must not delay the next start.
	maxUnverifiedCrashes = 2

	// maxPinAttempts limits how often pinCommit starts over because of a concurrent commit.
	maxPinAttempts = 100
)

// commit describes one committed transaction of a file.
type commit struct {
	meta       boltMeta
	sumsChange pageSums // how the sums have changed since the file was opened
}

// pinCommit begins a read transaction, and returns the commit that it sees. See beginReadTx.
func (f *file) pinCommit() (*bbolt.Tx, commit, error) {
	for range maxPinAttempts {
		tx, err := f.beginReadTx()
		if err != nil {
			return nil, commit{}, err
		}

		last := *f.writer.lastCommit.Load()
		if f.fallback {
			last.meta, err = readMeta(f.handle)
		}
		if err == nil && last.meta.txid == uint64(tx.ID()) {
			return tx, last, nil
		}

		_ = tx.Rollback()
		if err != nil {
			return nil, commit{}, err
		}
	}
	return nil, commit{}, fmt.Errorf("%w: its meta page is not from the last checkpoint", ErrCorrupt)
}

// sumsOf returns the sums that the pages of a commit must have, or nil if they are unknown.
func (f *file) sumsOf(c commit) *pageSums {
	initial := f.writer.initialSums.Load()
	if initial == nil {
		return nil
	}
	return new(initial.plus(c.sumsChange))
}

// verify checks a part of the last commit, or allParts, and calls pause after each step. It reads the pages from source.
//
// A file without sums is checked as a whole, record by record. That is many times slower, and misses a page with older
// versions of the same keys. From then on, the file has sums.
func (f *file) verify(ctx context.Context, source io.ReaderAt, part int, pause func()) error {
	f.openSnapshots.Add(1)
	defer f.openSnapshots.Add(-1)

	return catchFaults(func() error {
		tx, c, err := f.pinCommit()
		if err != nil {
			return err
		}
		defer tx.Rollback() //nolint:errcheck // read-only transaction

		// Without a freelist, each part would have to walk the whole tree.
		want := f.sumsOf(c)
		if part != allParts && (want == nil || c.meta.freelistPage == boltNoFreelist) {
			if part > 0 {
				return nil
			}
			part = allParts
		}

		counted, err := sumPages(ctx, source, c.meta, part, func([]byte) error {
			pause()
			return nil
		})
		if err != nil {
			return err
		}
		if want != nil {
			return want.compare(counted, part)
		}

		if err := f.checkRecords(ctx, tx, c.meta, pause); err != nil {
			return err
		}
		if !f.fallback {
			f.writer.initialSums.CompareAndSwap(nil, new(counted.minus(c.sumsChange)))
		}
		return nil
	})
}

// checkRecords returns the evidence of disk damage that Store.Check would find in the commit of tx, apart from the sums. Any
// other fault becomes the file's inconsistency.
func (f *file) checkRecords(ctx context.Context, tx *bbolt.Tx, m boltMeta, pause func()) error {
	if err := newPageWalker(f.handle, m).checkStructure(ctx); err != nil {
		return err
	}

	c := &checker{ctx: ctx, pause: pause, values: valueReader{file: f}, usage: new(usageCheck)}
	if err := c.check(tx); err != nil || len(c.result.Faults) == 0 {
		return err
	}
	if c.result.Corrupt {
		return fmt.Errorf("%w: %s", ErrCorrupt, c.result.Faults[0])
	}
	f.inconsistency.Store(&c.result.Faults[0])
	return nil
}

// verifyAll verifies the whole file, and calls pause after each step.
func (f *file) verifyAll(ctx context.Context, pause func()) error {
	if err := f.verify(ctx, f.handle, allParts, pause); err != nil {
		return err
	}
	f.verified.Store(true)
	return nil
}

func noPause() {}

// verifyAtOpen verifies a file that was just opened, unless that would delay the start of the node.
func (s *Store) verifyAtOpen(f *file) error {
	if f.verified.Load() {
		return nil
	}

	marker := s.config.Path + unverifiedSuffix
	var crashes int64
	if info, err := s.config.FS.Stat(marker); err == nil {
		crashes = info.Size()
	}
	if crashes >= maxUnverifiedCrashes || s.config.Budget.takeOpenVerifyBytes(f.writer.fileSize) {
		defer s.removeUnverifiedMarker()
		defer s.logInconsistency(f)
		return f.verifyAll(context.Background(), noPause)
	}

	// On a full disk, the store has to open without the marker.
	if h, err := s.config.FS.OpenFile(marker, os.O_CREATE|os.O_WRONLY, 0o600); err == nil {
		_ = errors.Join(h.Truncate(crashes+1), h.Close())
	}
	return nil
}

// removeUnverifiedMarker removes the file with unverifiedSuffix. If that fails, the next Open is only slower.
func (s *Store) removeUnverifiedMarker() {
	marker := s.config.Path + unverifiedSuffix
	if _, err := s.config.FS.Stat(marker); err == nil {
		_ = s.config.FS.Remove(marker)
	}
}

// Verified reports whether the data file was found intact since it was opened. Until then, reads may return wrong data.
func (s *Store) Verified() bool { return s.view.Load().file.verified.Load() }

// Verify verifies the whole data file, unless it is verified already. If it is corrupt, the store fails. It pauses only while
// the log is replayed, which needs the same disk and CPU. It does not wait for the replay, which may never get a quorum.
func (s *Store) Verify(ctx context.Context) error {
	pacer := s.newPacer(func() bool { return !s.isReplaying() || ctx.Err() != nil })
	pause := func() {
		s.config.onStep("verify:read")
		pacer.maybePause()
	}

	return s.inspectFile(ctx, func(ctx context.Context, f *file) error {
		if !f.verified.Load() {
			if err := f.verifyAll(ctx, pause); err != nil {
				return err
			}
			s.logInconsistency(f)
		}
		s.removeUnverifiedMarker()
		return nil
	})
}

// Scrub verifies one of the ScrubParts parts of the data file, with the pauses of other background work. It reads from
// the disk instead of the page cache, which would hide a lost write until the page is evicted. If the part is corrupt,
// the store fails.
func (s *Store) Scrub(ctx context.Context, part int) error {
	if part == 0 {
		s.diagnosis.foundIntact.Store(false)
	}
	if int64(part)*stripePages*s.view.Load().file.pageSize >= s.CheckpointMeta().Size {
		return nil
	}

	return s.inspectFile(ctx, func(ctx context.Context, f *file) error {
		disk := s.openDiskReader(f, s.config.Path)
		defer disk.close()
		err := f.verify(ctx, disk, part, s.newPacer(neverUrgent).maybePause)
		s.config.Metrics.countScrubbed(s, disk.bytesRead)
		return err
	})
}

// inspectFile calls inspect with the data file, and a context that also ends with the store. If inspect finds the file
// corrupt, the store fails.
func (s *Store) inspectFile(ctx context.Context, inspect func(context.Context, *file) error) error {
	f, err := s.useFile()
	if err != nil {
		return err
	}
	defer f.removeUser()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-s.stop:
			cancel()
		case <-ctx.Done():
		}
	}()

	err = inspect(ctx, f)
	switch {
	case errors.Is(err, ErrCorrupt):
		return s.fail(fmt.Errorf("verify: %w", err))
	case err != nil && s.checkUsable() != nil:
		return s.checkUsable()
	}
	return err
}

// useFile returns the data file. The caller has to call its removeUser.
func (s *Store) useFile() (*file, error) {
	for {
		if err := s.checkUsable(); err != nil {
			return nil, err
		}
		// This fails if the file was just replaced or closed.
		if f := s.view.Load().file; f.addUser() {
			return f, nil
		}
	}
}

// MarkCorrupt fails the store because of corruption that the caller has found.
func (s *Store) MarkCorrupt(cause error) { _ = s.fail(fmt.Errorf("%w: %w", ErrCorrupt, cause)) }

// diskReader reads a data file past the page cache, where the system and the file system allow that.
type diskReader struct {
	direct    *os.File // nil if they do not
	cached    *os.File
	bytesRead int64
}

func (s *Store) openDiskReader(f *file, path string) *diskReader {
	r := &diskReader{cached: f.handle}
	direct, err := s.config.FS.OpenFile(path, os.O_RDONLY|directIOFlag, 0)
	if err != nil {
		return r
	}

	// Another file may have taken the path.
	opened, openedErr := direct.Stat()
	inUse, inUseErr := f.handle.Stat()
	if openedErr != nil || inUseErr != nil || !os.SameFile(opened, inUse) {
		_ = direct.Close()
		return r
	}
	r.direct = direct
	return r
}

// ReadAt implements io.ReaderAt.
func (r *diskReader) ReadAt(p []byte, offset int64) (int, error) {
	r.bytesRead += int64(len(p))
	if r.direct != nil {
		// EINVAL means that the buffer or the offset is not aligned as the file system requires.
		if n, err := r.direct.ReadAt(p, offset); !errors.Is(err, syscall.EINVAL) {
			return n, err
		}
	}
	return r.cached.ReadAt(p, offset)
}

func (r *diskReader) close() {
	if r.direct != nil {
		_ = r.direct.Close()
	}
}
