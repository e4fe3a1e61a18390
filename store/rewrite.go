package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strconv"

	"go.etcd.io/bbolt"
)

// A bbolt file never shrinks. When most of it is free, it is rewritten:
//
//  1. considerRewrite marks the rewrite as due. The background goroutine waits until no other store of the node rewrites.
//  2. rewriteFile takes the fileToken, which excludes checkpoints, so the file does not change. Writes go to the memtable.
//  3. bucketCopier copies all buckets into a new file. Between transactions, it gives up if a checkpoint has become urgent.
//  4. The synced copy is renamed over the data file, and new readers use it.
//
// Both files have the same content, so it does not matter which one a reader or a restart finds. The same steps restore a
// data file that another process has removed, from its open descriptor (see pathState).

const (
	// rewriteTxBytes is the size of one transaction of a rewrite. The file is synced after each. On many file systems, the
	// log's next sync also writes the unsynced data of other files, so there should be little.
	rewriteTxBytes = 4 << 20

	// maxSkippedCheckpoints limits rewriteState.skipCheckpoints.
	maxSkippedCheckpoints = 64

	// loggedSkippedCheckpoints is the value of rewriteState.skipAfterFailure from which stopped rewrites are logged. It is
	// reached by the fourth in a row.
	loggedSkippedCheckpoints = 8

	rewriteFillPercent = 0.9

	// eagerRewriteMinBytes replaces Config.RewriteMinBytes after ShrinkEagerly, if it is lower.
	eagerRewriteMinBytes = 1 << 20
)

// errRewriteStopped ends a rewrite because something more urgent needs the disk. It is not a failure.
var errRewriteStopped = errors.New("rewrite stopped")

// rewriteState tracks whether the file should be rewritten. Only the background goroutine uses it.
type rewriteState struct {
	due              bool
	fileLost         bool // the data file was removed, see pathState; a rewrite restores it
	waitsForSpace    bool // a rewrite would be due, but the disk has no space for the copy
	skipCheckpoints  int  // number of checkpoints until the next attempt
	skipAfterFailure int  // skipCheckpoints after the last failure, which doubles with each one
}

// considerRewrite decides after a checkpoint whether to rewrite the data file, because it is mostly free or was removed.
func (s *Store) considerRewrite() {
	state := &s.rewrite
	if lost := s.pathState.lost.Load(); lost != state.fileLost {
		*state = rewriteState{fileLost: lost}
	}
	state.due = false
	state.waitsForSpace = false

	if s.checkpoint.moreToDrop && !state.fileLost { // more of the file will soon be free
		return
	}
	if state.skipCheckpoints > 0 {
		state.skipCheckpoints--
		return
	}

	_, free := s.view.Load().file.sizeAndFreeBytes()
	due := state.fileLost || s.mostlyFree()
	state.waitsForSpace = due && !s.HasSpace(s.durableMeta.Load().Size-free)
	state.due = due && !state.waitsForSpace
}

// mostlyFree reports whether the file is large enough for a rewrite, and mostly free.
func (s *Store) mostlyFree() bool {
	f := s.view.Load().file
	_, free := f.sizeAndFreeBytes()
	// A busy file would regain its turnover with the next checkpoint, and be rewritten over and over.
	if !s.shrinkEagerly.Load() && !s.config.Budget.lowSpace.Load() {
		free -= f.turnoverBytes.Load()
	}

	// Ignore the space that bbolt has reserved at the end of the file, because it uses no disk space.
	total := s.durableMeta.Load().Size
	minBytes := s.config.RewriteMinBytes
	if s.shrinkEagerly.Load() {
		minBytes = min(minBytes, eagerRewriteMinBytes)
	}
	return total >= minBytes && free*100 >= total*int64(s.config.RewriteFreePercent)
}

// ShrinkEagerly sets whether the store rewrites its file even if the file is small. It does so while another node has a
// nearly full disk, because a replica there may need the file as a snapshot.
func (s *Store) ShrinkEagerly(eager bool) { s.shrinkEagerly.Store(eager) }

// rewriteToken returns the channel with the node's token for a rewrite if one is due, and nil otherwise. While a checkpoint
// waits for disk space, only a rewrite that restores the data file can run.
func (s *Store) rewriteToken() <-chan struct{} {
	canRun := s.rewrite.fileLost || !s.waitsForSpace.Load()
	if s.rewrite.due && canRun {
		return s.config.Budget.rewriteToken
	}
	return nil
}

// shrink rewrites the data file. The caller has the token from rewriteToken.
func (s *Store) shrink() {
	state := &s.rewrite
	if s.checkpoint.requested.Load() && !state.fileLost { // the checkpoint is more urgent
		return
	}

	state.due = false
	if !state.fileLost && !s.mostlyFree() { // a snapshot has replaced the file since the rewrite became due
		return
	}

	s.checkpoint.smallCheckpointAllowed.Store(false) // a small checkpoint would only stop the rewrite
	defer s.checkpoint.smallCheckpointAllowed.Store(true)

	before, free := s.view.Load().file.sizeAndFreeBytes()
	timer := startStopwatch()
	after, err := s.rewriteFile()
	if err != nil {
		s.recordFailedRewrite(err, before, free)
		return
	}

	state.skipAfterFailure = 0
	if state.fileLost {
		s.checkpoint.attemptEnded.Notify() // wakes awaitCheckpoint
		s.requestCheckpoint()              // after it, the log may be truncated again
		return
	}
	s.log.Info("shrank the data file", "before", before, "after", after, "seconds", timer.elapsed().Seconds())
}

// recordFailedRewrite delays the next attempt, and reports the error. size and free describe the data file. A failed copy,
// in most cases on a full disk, leaves that file unchanged, so it is not a failure of the store.
func (s *Store) recordFailedRewrite(err error, size, free int64) {
	state := &s.rewrite
	state.skipAfterFailure = min(max(2*state.skipAfterFailure, 1), maxSkippedCheckpoints)
	state.skipCheckpoints = state.skipAfterFailure
	if s.checkUsable() != nil {
		return
	}

	switch {
	case state.fileLost:
		s.setPathErr(err)
	case errors.Is(err, errRewriteStopped):
		if state.skipAfterFailure >= loggedSkippedCheckpoints {
			s.log.Warn("the data file is mostly free space, but higher-priority work or a full disk prevents shrinking it",
				"size", size, "free", free)
		}
	default:
		s.log.Warn("could not shrink the data file", "error", err)
	}
}

// rewriteFile replaces the data file with a copy that has no free pages.
func (s *Store) rewriteFile() (size int64, err error) {
	if !s.acquireToken(s.checkpoint.fileToken) {
		return 0, errRewriteStopped
	}
	// Checkpoints wait until the token is returned, and the memtable grows meanwhile.
	defer func() { s.checkpoint.fileToken <- struct{}{} }()

	old := s.view.Load().file
	path := s.config.Path + rewriteSuffix
	opts := s.fileOptions()
	opts.noSync = true
	if err := s.restoreDirectory(); err != nil {
		return 0, err
	}
	if err := s.removeIfExists(path); err != nil { // left behind by an earlier attempt
		return 0, err
	}

	newFile, err := openFile(path, opts, true /* create */)
	if err != nil {
		return 0, errors.Join(err, s.removeIfExists(path))
	}
	s.config.onStep("rewrite:created")

	used, err := s.copyVerified(newFile, old)
	if err != nil {
		if errors.Is(err, ErrCorrupt) {
			newFile.markBroken()
		}
		copied := s.prepareDiscard(newFile, path)
		if removeErr := s.config.FS.Remove(path); removeErr != nil {
			copied.close()
			newFile.retire()
			return 0, errors.Join(err, removeErr)
		}
		s.discard(copied)
		return 0, err
	}
	s.config.onStep("rewrite:synced")

	replaced := s.prepareDiscard(old, s.config.Path)
	if err := s.replaceDataFile(path); err != nil {
		replaced.close()
		newFile.retire()
		if s.pathState.lost.Load() {
			// The open file holds the only copy of the data, so keep using it.
			return 0, err
		}
		return 0, s.fail(fmt.Errorf("rewrite: %w", err))
	}
	s.config.onStep("rewrite:placed")

	meta := *s.durableMeta.Load()
	meta.Size = used
	s.mu.Lock()
	v := s.view.Load()
	s.view.Store(&view{active: v.active, frozen: v.frozen, file: newFile})
	s.durableMeta.Store(&meta)
	if !s.batchOpen {
		s.dropBatchReader()
	}
	s.mu.Unlock()

	s.checkPath()
	s.removeUnverifiedMarker()
	s.discard(replaced)
	s.config.onStep("rewrite:swapped")
	size, _ = newFile.sizeAndFreeBytes()
	return size, nil
}

func (s *Store) removeIfExists(path string) error {
	if err := s.config.FS.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// copyVerified is copyInto for a file that must be intact, because the copy gets new sums, which would hide any
// corruption. It verifies the file afterwards, and also before unless it is known to have no page cycles.
func (s *Store) copyVerified(f, old *file) (size int64, err error) {
	verify := func() error {
		return s.inspectFile(context.Background(), func(ctx context.Context, _ *file) error {
			return old.verify(ctx, old.handle, allParts, s.rewritePacer().maybePause)
		})
	}

	if !old.verified.Load() {
		if err := verify(); err != nil {
			return 0, err
		}
	}
	size, err = s.copyInto(f, old)
	if err != nil {
		return 0, err
	}
	return size, verify()
}

// rewritePacer returns a pacer whose pauses end when a checkpoint has to wait, or the data file is lost.
func (s *Store) rewritePacer() *pacer {
	return s.newPacer(func() bool {
		return s.checkpoint.requested.Load() || s.urgentCallers.Load() > 0 || s.pathState.lost.Load()
	})
}

// copyInto copies all buckets of old into f and syncs f. It returns the size of f as a snapshot.
func (s *Store) copyInto(f, old *file) (size int64, err error) {
	defer s.writeProgress.end()
	err = catchFaults(func() error {
		src, err := old.beginReadTx()
		if err != nil {
			return err
		}
		defer src.Rollback() //nolint:errcheck // read-only transaction

		copier := &bucketCopier{store: s, file: f, pacer: s.rewritePacer()}
		if err := copier.beginTx(); err != nil {
			return err
		}

		if err := copier.copyAll(src); err != nil {
			if copier.tx != nil {
				_ = copier.tx.Rollback()
			}
			return err
		}
		s.config.onStep("rewrite:copied")

		if err := copier.commitAndSync(); err != nil {
			return err
		}

		f.db.NoSync = false
		f.db.NoGrowSync = false
		f.format.Store(old.format.Load())
		return f.db.View(func(tx *bbolt.Tx) error {
			size = tx.Size()
			return nil
		})
	})
	return size, err
}

// bucketCopier copies buckets in transactions of limited size.
type bucketCopier struct {
	store   *Store
	file    *file
	tx      *bbolt.Tx
	txBytes int // size of the current transaction
	pacer   *pacer
}

func (c *bucketCopier) beginTx() (err error) {
	c.txBytes = 0
	c.store.writeProgress.begin()
	c.file.writer.setPacer(c.pacer)
	c.tx, err = c.file.beginTx(true /* writable */)
	return err
}

func (c *bucketCopier) commitAndSync() error {
	if err := c.file.writer.commit(c.tx); err != nil {
		return err
	}
	if err := c.file.db.Sync(); err != nil {
		return fmt.Errorf("sync rewritten file: %w", err)
	}
	return nil
}

func (c *bucketCopier) copyAll(src *bbolt.Tx) error {
	return src.ForEach(func(name []byte, b *bbolt.Bucket) error {
		return c.copyBucket([][]byte{name}, b)
	})
}

// copyBucket copies src to the bucket at path, and creates that if needed.
func (c *bucketCopier) copyBucket(path [][]byte, src *bbolt.Bucket) error {
	dst, err := c.openBucket(path)
	if err != nil {
		return err
	}

	var last []byte
	return src.ForEach(func(k, v []byte) error {
		if last != nil && bytes.Compare(last, k) >= 0 {
			// The data file is corrupt, not the copy.
			orderErr := keyOrderError(k, last)
			return c.store.fail(fmt.Errorf("rewrite shard %d: %s: %w", c.store.config.Shard, bucketName(path), orderErr))
		}
		last = k

		// A nil value denotes a nested bucket.
		if v == nil {
			childPath := append(path[:len(path):len(path)], k)
			err := c.copyBucket(childPath, src.Bucket(k))
			if err == nil {
				// Reopen dst, because its transaction may have been committed.
				dst, err = c.openBucket(path)
			}
			return err
		}

		if c.txBytes >= rewriteTxBytes {
			dst, err = c.nextTx(path)
			if err != nil {
				return err
			}
		}
		c.txBytes += len(k) + len(v)
		c.pacer.maybePause()
		return dst.Put(k, v)
	})
}

// bucketName formats the path of a bucket for error messages.
func bucketName(path [][]byte) string {
	name := string(path[0])
	for _, segment := range path[1:] {
		if id, err := segmentID(segment); err == nil {
			name += "/" + strconv.FormatUint(id, 10)
		}
	}
	return name
}

func (c *bucketCopier) openBucket(path [][]byte) (*bbolt.Bucket, error) {
	b, err := c.tx.CreateBucketIfNotExists(path[0])
	for _, name := range path[1:] {
		if err != nil {
			return nil, err
		}
		b, err = b.CreateBucketIfNotExists(name)
	}
	if err != nil {
		return nil, err
	}
	b.FillPercent = rewriteFillPercent
	return b, nil
}

// nextTx commits the transaction and begins the next one. It returns errRewriteStopped if the rewrite must make way for
// other work, or if the disk is nearly full.
func (c *bucketCopier) nextTx(path [][]byte) (*bbolt.Bucket, error) {
	s := c.store
	if err := c.commitAndSync(); err != nil {
		return nil, err
	}

	urgent := s.urgentCallers.Load() > 0
	if !urgent {
		urgent = s.checkpoint.requested.Load() && s.config.Budget.underPressure()
	}
	mustYield := urgent && !s.pathState.lost.Load() // restoring a lost file has priority
	if s.checkUsable() != nil || mustYield || !s.HasSpace(rewriteTxBytes) {
		return nil, errRewriteStopped
	}

	if err := c.beginTx(); err != nil {
		return nil, err
	}
	return c.openBucket(path)
}
