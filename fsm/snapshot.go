package fsm

import (
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"
)

// Snapshot implements raft.FSM. Raft must be configured never to call it: the store writes checkpoints by itself, and
// SnapshotStore presents the last one as the snapshot.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) {
	return nil, errors.Join(errors.ErrUnsupported, f.checkRunning())
}

// Restore implements raft.FSM. It replaces the store's data file with the file that the SnapshotStore has received, without
// copying it.
func (f *FSM) Restore(source io.ReadCloser) error {
	// Raft wraps the reader that SnapshotStore.Open returned.
	for {
		wrapper, ok := source.(raft.ReadCloserWrapper)
		if !ok {
			break
		}
		source = wrapper.WrappedReadCloser()
	}
	received, ok := source.(*receivedSnapshot)
	if !ok {
		return ErrForeignSnapshot
	}

	if err := f.checkRunning(); err != nil {
		return err
	}
	return f.install(received)
}

// checkRunning returns an ErrStopped if the state machine has failed.
func (f *FSM) checkRunning() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.failure != nil {
		return fmt.Errorf("%w: %w", ErrStopped, f.failure)
	}
	return nil
}

// install replaces the state with a received snapshot. It holds mu only while it replaces the state in memory, because the
// disk may be slow, and client requests wait for mu.
func (f *FSM) install(snapshot *receivedSnapshot) error {
	if applied := f.store.AppliedIndex(); snapshot.meta.Index <= applied {
		return fmt.Errorf("install snapshot %d at index %d: %w", snapshot.meta.Index, applied, ErrOldSnapshot)
	}
	file := snapshot.takeSnapshotFile()
	if file == nil {
		return fmt.Errorf("install snapshot %d: %w", snapshot.meta.Index, ErrNoSnapshot)
	}

	replaced := false
	err := f.store.Install(file, func(swap func() error) error {
		f.mu.Lock()
		defer f.mu.Unlock()

		// Freeze the intents first, because readers see the new state of the store before load has read it.
		f.intents.blockReaders()
		defer f.intents.unblockReaders()
		// The old clock must not be applied to the new keys either. At 0, they report their full TTLs.
		f.cfg.OnLeaseClock(0)
		if err := swap(); err != nil {
			return err
		}
		f.load()
		replaced = true
		return nil
	})
	if err == nil && !replaced {
		// The store caught up with the snapshot in the meantime.
		return fmt.Errorf("install snapshot %d: %w", snapshot.meta.Index, ErrOldSnapshot)
	}

	if err == nil {
		err = f.finishInstall(snapshot)
	}
	if err != nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.fail(fmt.Errorf("install snapshot %d: %w", snapshot.meta.Index, err))
		return f.failure
	}

	f.cfg.Logger.Info("snapshot installed", "index", snapshot.meta.Index, "term", snapshot.meta.Term, "bytes", snapshot.meta.Size)
	return nil
}

// finishInstall checks the state that was loaded from a snapshot, and then calls Config.OnRestore.
func (f *FSM) finishInstall(snapshot *receivedSnapshot) error {
	// load stops the state machine if a record is malformed.
	if err := f.checkRunning(); err != nil {
		return err
	}
	if applied := f.store.AppliedIndex(); applied != snapshot.meta.Index {
		return fmt.Errorf("its data is from index %d", applied)
	}

	if f.cfg.OnRestore == nil {
		return nil
	}
	return f.cfg.OnRestore(snapshot.meta.Index, snapshot.meta.Term)
}
