package store

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/store/dedupe"
)

// Scans step over each tombstone in the memtables, which makes "take the first key" slow after many deletes. The store
// writes a checkpoint early once scans have wasted about as much time as the checkpoint takes, counted in steps.
const (
	checkpointBaseSteps       = 1 << 20
	checkpointStepsPerVersion = 4
	// minSlowScanTombstones is the number of tombstones below which a scan is fast enough to be ignored.
	minSlowScanTombstones = 512
)

// checkpointer is the state of Store.backgroundLoop, which writes checkpoints.
//
// A checkpoint moves the memtable into the data file while batches and reads continue. For example, if the file is at log
// entry 100 and the store has applied 150, the entries are distributed as follows:
//
//	                          file    frozen    active
//	before                    ..100             101..150
//	after freeze              ..100   101..150  151..
//	after writeCheckpoint     ..150   101..150  151..
//	after publishCheckpoint   ..150             151..
//
// Readers find every entry at each step, because the frozen memtable is only dropped once new read transactions see the
// commit. The freeze happens between two batches, so the file never holds part of an entry.
//
// A "token" is a lock made of a channel, so that waiting for it ends when the store is closed. A checkpoint takes the store's
// fileToken first, and then the node's checkpointToken, unless Config.SkipsCheckpointQueue is set.
type checkpointer struct {
	wake      chan struct{} // wakes the goroutine; see notify.Wake
	requested atomic.Bool
	// notified is set once notifyDirty has woken the goroutine. While it is set, the goroutine polls for idleness.
	notified               atomic.Bool
	smallCheckpointAllowed atomic.Bool   // the last checkpoint was long enough ago for a small one
	skippedTombstones      atomic.Int64  // tombstones skipped by slow scans since the last checkpoint began
	fileToken              chan struct{} // holds one token, whose owner may write or replace the data file
	// postponedCount counts how often the next checkpoint was postponed because history may soon be dropped. Only the
	// background goroutine uses it.
	postponedCount int
	moreToDrop     bool // old segments remain after the last checkpoint; background goroutine only

	attemptEnded notify.Signal // a checkpoint is durable, or has begun to wait for free disk space
}

func (c *checkpointer) init() {
	c.wake = make(chan struct{}, 1)
	c.fileToken = make(chan struct{}, 1)
	c.fileToken <- struct{}{}
}

// notifyDirty wakes the goroutine on the first unwritten change, so that it checkpoints once the store is idle.
func (c *checkpointer) notifyDirty() {
	if c.notified.Load() {
		return
	}
	if c.notified.CompareAndSwap(false, true) {
		notify.Wake(c.wake)
	}
}

// requestCheckpoint requests a checkpoint without waiting for it.
func (s *Store) requestCheckpoint() {
	if s.checkpoint.requested.CompareAndSwap(false, true) {
		notify.Wake(s.checkpoint.wake)
	}
}

// countSkippedTombstones records the tombstones that a scan has skipped, and requests a checkpoint once skipping has cost
// as much as a checkpoint would.
func (s *Store) countSkippedTombstones(m *mergeIterator) {
	if m.memTombstones < minSlowScanTombstones || s.isReplaying() {
		return
	}
	skipped := s.checkpoint.skippedTombstones.Add(int64(m.memTombstones))
	checkpointSteps := checkpointBaseSteps + checkpointStepsPerVersion*s.view.Load().active.versionCount.Load()
	if skipped >= checkpointSteps {
		s.requestCheckpoint()
	}
}

// Checkpoint waits until everything that was applied before the call is durable in the data file. Meanwhile, the work
// that it waits for runs without its usual pauses. The error is ErrNoSpace while the disk has too little free space.
func (s *Store) Checkpoint(ctx context.Context) error {
	endExpedite := s.expediteBackgroundWork()
	defer endExpedite()

	index := s.AppliedIndex()
	s.CheckPath()
	return s.awaitCheckpoint(ctx, func() bool {
		return s.durableMeta.Load().Index >= index && !s.pathState.lost.Load()
	})
}

// CheckpointSoon requests a checkpoint without waiting for it.
func (s *Store) CheckpointSoon() { s.requestCheckpoint() }

// awaitCheckpoint requests checkpoints until reached returns true after one of them.
func (s *Store) awaitCheckpoint(ctx context.Context, reached func() bool) error {
	for {
		if err := s.checkUsable(); err != nil {
			return err
		}

		done := s.checkpoint.attemptEnded.Wait()
		if reached() {
			return nil
		}
		if s.waitsForSpace.Load() {
			return ErrNoSpace
		}

		s.requestCheckpoint()
		select {
		case <-done:
		case <-s.failed:
		case <-s.stop:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// SetReplayEnd sets the last log index at the time the store was opened. The entries up to that index usually fit into
// memory, because they did before the restart. Checkpoints would compete with the replay for disk and CPU, so the store
// defers them until the replay is done, unless the node runs out of memory.
func (s *Store) SetReplayEnd(index uint64) { s.replayEnd.Store(index) }

func (s *Store) isReplaying() bool { return s.AppliedIndex() < s.replayEnd.Load() }

// UpgradeFormat waits until the data file has at least the given format. From the call on, files that replace the data
// file also get this format. Older versions of kvd reject such a file, so all nodes of the cluster must support the
// format. After an error, the store continues to try in the background, unless it has failed.
func (s *Store) UpgradeFormat(ctx context.Context, format uint32) error {
	s.wantedFormat.Store(max(format, s.wantedFormat.Load()))
	return s.awaitCheckpoint(ctx, func() bool { return s.view.Load().file.format.Load() >= format })
}

// expediteBackgroundWork makes the work ahead of this store's checkpoint run without pauses, and stops a rewrite of this store,
// until the caller calls end. It is for callers that wait for a checkpoint.
func (s *Store) expediteBackgroundWork() (end func()) {
	s.urgentCallers.Add(1)
	if s.config.SkipsCheckpointQueue {
		return func() { s.urgentCallers.Add(-1) }
	}

	s.config.Budget.urgentCallers.Add(1)
	return func() {
		s.config.Budget.urgentCallers.Add(-1)
		s.urgentCallers.Add(-1)
	}
}

// backgroundLoop is the background goroutine. It writes a checkpoint when one is requested, when nothing was applied for
// minIdleTime, and while there are old segments to drop. Between checkpoints, it rewrites the file if most of it is
// free. It ends when the store is closed or fails.
func (s *Store) backgroundLoop() {
	defer close(s.stopped)
	idle := time.NewTimer(minIdleTime)
	defer idle.Stop()
	cooldown := time.NewTimer(0)
	defer cooldown.Stop()

	lastSeenIndex := s.AppliedIndex()
	lastCheckpoint := startStopwatch()
	for {
		isIdle := false
		dropOnly := false
		select {
		case <-s.checkpoint.wake:

		case <-s.rewriteToken():
			s.shrink()
			s.config.Budget.rewriteToken <- struct{}{}

		case <-cooldown.C:
			s.checkpoint.smallCheckpointAllowed.Store(true)
			if !s.checkpoint.moreToDrop {
				continue
			}
			if s.config.Budget.hasCheckpointWork() { // other checkpoints are more urgent
				cooldown.Reset(historyDropDelay)
				continue
			}
			dropOnly = true

		case <-idle.C:
			isIdle = s.AppliedIndex() == lastSeenIndex && !s.defersIdleCheckpoint(lastCheckpoint)
			if s.rewrite.waitsForSpace {
				s.considerRewrite()
			}

		case <-s.failed:
			return
		case <-s.stop:
			return
		}

		requested := s.checkpoint.requested.Swap(false)
		due := s.needsCheckpoint() && (isIdle || requested)
		if due || dropOnly {
			s.checkpoint.smallCheckpointAllowed.Store(false)
			workTime, ok := s.takeCheckpoint(dropOnly)
			if !ok {
				return
			}
			if s.waitsForSpace.Load() {
				s.checkpoint.requested.Store(true)
				idle.Reset(spaceCheckInterval)
				continue
			}

			lastCheckpoint = startStopwatch()
			cooldown.Reset(pauseFactor * workTime)
			s.considerRewrite()
		}

		// The timer runs only while there is something to write, so that an idle store uses no processor time.
		lastSeenIndex = s.AppliedIndex()
		if s.stillNeedsCheckpoint() || s.rewrite.waitsForSpace {
			idle.Reset(minIdleTime)
		} else {
			idle.Stop()
		}
	}
}

// needsCheckpoint reports whether some entries are only in the log and in memory, the data file was removed,
// or it has an older format than requested.
func (s *Store) needsCheckpoint() bool {
	return s.AppliedIndex() != s.durableMeta.Load().Index || s.fileIsOutdated()
}

func (s *Store) fileIsOutdated() bool {
	return s.pathState.lost.Load() || s.view.Load().file.format.Load() < s.wantedFormat.Load()
}

// stillNeedsCheckpoint is like needsCheckpoint. If it returns false, the background goroutine may stop its timer,
// because notifyDirty will wake it.
func (s *Store) stillNeedsCheckpoint() bool {
	if s.needsCheckpoint() {
		return true
	}
	s.checkpoint.notified.Store(false)
	// Check again: an entry applied before notified was cleared did not wake the goroutine.
	if !s.needsCheckpoint() {
		return false
	}
	s.checkpoint.notified.Store(true)
	return true
}

// takeCheckpoint writes one checkpoint, as soon as no other work uses the file and no other store of the node writes one.
// It returns how long that took, without pauses. ok is false if the store is closed or has failed. If there is too little
// free disk space, takeCheckpoint writes nothing and sets Store.waitsForSpace.
//
// dropOnly means that the checkpoint only drops history. Its duration is not representative, and is not recorded.
func (s *Store) takeCheckpoint(dropOnly bool) (workTime time.Duration, ok bool) {
	announce := func() {}
	defer func() { announce() }() // runs after fileToken is returned, because the callbacks may need it

	if !s.acquireToken(s.checkpoint.fileToken) {
		return 0, false
	}
	defer func() { s.checkpoint.fileToken <- struct{}{} }()
	if !s.config.SkipsCheckpointQueue {
		nodeToken := s.config.Budget.checkpointToken
		if !s.acquireToken(nodeToken) {
			return 0, false
		}
		defer func() { nodeToken <- struct{}{} }()
	}

	// Check the space after taking the token, so that no other checkpoint can use up the space.
	space, fits := s.checkSpace()
	if !fits {
		return 0, true
	}
	frozen := s.freezeBetweenBatches(space)
	if frozen == nil {
		return 0, s.checkUsable() == nil
	}

	timer := startStopwatch()
	pacer := s.checkpointPacer(frozen.work)
	before := frozen.file.pageUse()
	meta, err := s.writeCheckpoint(frozen, pacer)
	if err != nil {
		_ = s.fail(fmt.Errorf("checkpoint: %w", err)) // calls OnFailure
		return 0, false
	}

	frozen.file.recordReplacedPages(before)
	workTime = timer.elapsed() - pacer.totalPause
	if !dropOnly {
		// Do this before publishCheckpoint wakes waiting writers, whose delay depends on it.
		s.config.Budget.recordCheckpointTime(workTime)
	}

	pathFound := s.checkPath()
	s.updateUsage()
	s.publishCheckpoint(frozen, meta, pathFound)
	s.emptyReplacedMaps(frozen.file)

	// Without this, the file would hold two generations of replaced pages. On a nearly full disk, the additional freelist
	// may not fit, so checkSpace decides.
	if frozen.file.turnoverBytes.Load() > 0 && !s.config.Budget.lowSpace.Load() {
		if err := s.reclaimPages(); err != nil {
			return 0, false
		}
	}

	elapsed := timer.elapsed()
	writtenBytes := frozen.file.pageUse().written - before.written
	s.config.Metrics.recordCheckpoint(s, elapsed, frozen.memtable.keyCount, writtenBytes)
	s.log.Debug("checkpoint", "index", meta.Index, "keys", frozen.memtable.keyCount,
		"bytes", frozen.memtable.bytes.Load(), "seconds", elapsed.Seconds())
	if pathFound {
		announce = func() {
			s.checkpoint.attemptEnded.Notify()
			s.config.OnCheckpoint(meta.Index)
		}
	}
	return workTime, true
}

// acquireToken waits for a token. It returns false if the store is closed or has failed.
func (s *Store) acquireToken(tokens chan struct{}) bool {
	select {
	case <-tokens:
	case <-s.failed:
		return false
	case <-s.stop:
		return false
	}
	if s.checkUsable() != nil {
		tokens <- struct{}{}
		return false
	}
	return true
}

// frozenState is what one checkpoint writes: the changes up to one entry, and the state after it.
type frozenState struct {
	memtable      *memtable
	state         *appliedState
	dedupeBlobs   []dedupe.Blob
	recordChanges [recordKindCount][]recordChange
	file          *file
	work          int64  // see estimateWork
	format        uint32 // new format of the file, or 0 if unchanged
}

// freezeRequest asks the writer to freeze the memtable at the end of the open batch.
type freezeRequest struct {
	freeSpace int64 // free disk space, in bytes
	frozen    chan *frozenState
}

// freezeBetweenBatches freezes the state, after the open batch if there is one. It returns nil if the store is closed or
// has failed, or if the checkpoint needs more than the given disk space because of that batch.
func (s *Store) freezeBetweenBatches(space int64) (frozen *frozenState) {
	s.mu.Lock()
	if !s.batchOpen {
		frozen = s.freezeIfFits(space)
		s.mu.Unlock()
	} else {
		request := &freezeRequest{space, make(chan *frozenState, 1)}
		s.pendingFreeze = request
		s.mu.Unlock()
		select {
		case frozen = <-request.frozen:
		case <-s.failed:
		case <-s.stop:
		}
	}

	if frozen == nil && s.checkUsable() == nil {
		s.markWaitingForSpace()
	}
	return frozen
}

// freezeIfFits freezes the state, or returns nil if the checkpoint needs more than the given disk space. A single batch can
// make a checkpoint much larger: if it deletes all keys, the checkpoint copies all of them to `hist`.
func (s *Store) freezeIfFits(space int64) *frozenState {
	// After a failure, the memtable may have writes of a batch that was not committed.
	if s.Err() != nil {
		return nil
	}
	if maxGrowth, _ := s.EstimateGrowth(); maxGrowth > max(space, 0) {
		return nil
	}
	return s.freeze()
}

// freeze makes the active memtable immutable and starts a new one. The caller holds s.mu. No batch is open, and no other
// checkpoint runs.
func (s *Store) freeze() *frozenState {
	v := s.view.Load()
	work := s.estimateWork(v)
	active := newMemtable(s.seed, s.publishedState.Load().State)
	s.view.Store(&view{active: active, frozen: v.active, file: v.file})
	s.resetDirtyPageBytes()
	s.budgetUsage.logBytes.Store(0)
	s.checkpoint.skippedTombstones.Store(0)
	s.checkpoint.requested.Store(false) // this checkpoint satisfies all requests so far

	state := s.publishedState.Load()
	s.compactedByCheckpoint.Store(state.CompactedRevision)
	f := &frozenState{
		memtable:    v.active,
		state:       state,
		dedupeBlobs: s.dedupe.TakeChangedBlobs(),
		file:        v.file,
		work:        work,
	}
	for kind := range s.records {
		f.recordChanges[kind] = s.records[kind].takeChanges()
	}

	f.format = s.wantedFormat.Load()
	// The leader may have called UpgradeFormat earlier than this node, and may already have written data that only a
	// newer format can store.
	slotsMoved := state.LayoutRevision != 0 || state.mayHaveUnownedKeys
	if len(f.recordChanges[System]) > 0 || slotsMoved {
		f.format = max(f.format, systemBucketFormat)
	}
	if v.active.needsExpiryFormat {
		f.format = max(f.format, expiryFormat)
	}
	if f.format <= v.file.format.Load() {
		f.format = 0
	}
	return f
}

// writeCheckpoint writes the frozen state in one bbolt transaction (ARCHITECTURE, invariant 5).
func (s *Store) writeCheckpoint(frozen *frozenState, pacer *pacer) (meta SnapshotMeta, err error) {
	s.config.onStep("checkpoint:frozen")
	s.writeProgress.begin()
	defer s.writeProgress.end()

	err = frozen.file.catchWriteFaults(func() error {
		frozen.file.db.NoFreelistSync = s.skipFreelist()
		tx, err := frozen.file.beginTx(true /* writable */)
		if err != nil {
			return err
		}

		frozen.file.writer.setPacer(pacer)
		w, err := newCheckpointWriter(tx, frozen, pacer)
		if err == nil {
			err = w.write()
		}
		if err != nil {
			_ = tx.Rollback()
			return err
		}

		s.checkpoint.moreToDrop = w.moreToDrop
		s.config.onStep("checkpoint:written")
		err = frozen.file.writer.commit(tx)
		meta = frozen.state.meta(frozen.file.writer.fileSize)
		if err == nil && frozen.format > 0 {
			frozen.file.format.Store(frozen.format)
		}
		return err
	})
	s.config.onStep("checkpoint:committed")
	return meta, err
}

// publishCheckpoint switches readers to the new content of the file, and drops the memtable of f. The checkpoint is only
// durable if pathFound is set, meaning that the path still refers to the open file and a restart will find it.
func (s *Store) publishCheckpoint(f *frozenState, meta SnapshotMeta, pathFound bool) {
	f.file.expireReaders()

	s.mu.Lock()
	v := s.view.Load()
	s.view.Store(&view{active: v.active, file: v.file})
	if pathFound {
		s.durableMeta.Store(&meta)
	}
	if !s.batchOpen {
		s.dropBatchReader() // an open read transaction keeps old pages from being reused
	}
	s.mu.Unlock()

	s.release(f.memtable)
	if pathFound {
		s.hints.removeUpTo(meta.Index)
	}
	s.config.onStep("checkpoint:published")
}

// forEachDedupeBlob calls fn for the dedupe records of each client in a file.
func forEachDedupeBlob(tx *bbolt.Tx, fn func(client uint64, data []byte) error) error {
	return tx.Bucket(dedupeBucket).ForEach(func(k, v []byte) error {
		client, err := segmentID(k)
		if err != nil {
			return err
		}
		data, err := verifyChecksum(k, v)
		if err != nil {
			return err
		}
		if err := fn(client, data); err != nil {
			return fmt.Errorf("dedupe record of client %x: %w: %w", client, errInconsistent, err)
		}
		return nil
	})
}
