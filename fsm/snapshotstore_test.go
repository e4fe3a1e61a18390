package fsm

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestCheckOfSnapshotEndsWithReplica: when a replica is closed, the check of a received snapshot stops. The snapshot is
// removed, and that does not count as a failure. After the next start, the replica can receive it again.
func TestCheckOfSnapshotEndsWithReplica(t *testing.T) {
	source, r := newReplica(t, 1<<20), newReplica(t, 1<<20)
	m := newMachine(t) // only used to build entries
	source.applyLogs(t, []*raft.Log{m.nextLog(encode(t, m.entry(group(0, put("a", "1")))))})
	takeSnapshot(t, source, m.index, m.term)

	closing, cancel := context.WithCancel(ctx)
	r.snapshots = NewSnapshotStore(closing, r.store, slog.New(slog.DiscardHandler))
	meta, stream, err := source.snapshots.Open(snapshotID(m.index, m.term))
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	sink, err := r.snapshots.Create(meta.Version, meta.Index, meta.Term, meta.Configuration, meta.ConfigurationIndex, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(sink, stream); err != nil {
		t.Fatal(err)
	}

	cancel()
	if err := sink.Close(); !errors.Is(err, context.Canceled) {
		t.Errorf("close: %v", err)
	}
	if r.snapshots.received != nil {
		t.Error("the snapshot is held")
	}
	if left, err := filepath.Glob(r.path + "?*"); err != nil || len(left) > 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
	if err := r.store.Close(); err != nil {
		t.Fatal(err)
	}

	r.open(t)
	transferSnapshot(t, source, r)
	if got := r.store.AppliedIndex(); got != m.index {
		t.Errorf("applied index is %d, want %d", got, m.index)
	}
}

// TestReadWhileLogIsCut: after a snapshot was installed, the log drops its old entries. Reads do not wait for that, even if
// the disk of the log is slow.
func TestReadWhileLogIsCut(t *testing.T) {
	source, r := newReplica(t, 1<<20), newReplica(t, 1<<20)
	m := newMachine(t) // only used to build entries
	source.applyLogs(t, []*raft.Log{m.nextLog(encode(t, m.entry(group(0, put("a", "1")))))})
	takeSnapshot(t, source, m.index, m.term)

	cut := false
	r.fsm.cfg.OnRestore = func(uint64, uint64) error {
		cut = true
		read := make(chan struct{})
		go func() { r.fsm.Intents().All(); r.fsm.RecordedOutcome(1, 1); close(read) }()
		select {
		case <-read:
		case <-time.After(poll.Timeout()):
			t.Error("a reader waits for the log")
		}
		return nil
	}

	transferSnapshot(t, source, r)
	if !cut {
		t.Error("the log was not cut")
	}
}

// TestSnapshotWithMalformedRecord: a snapshot that stops the state machine is not reported to Raft as installed.
func TestSnapshotWithMalformedRecord(t *testing.T) {
	source, r := newReplica(t, 1<<20), newReplica(t, 1<<20)
	batch := source.store.Begin(1, 1)
	source.store.Records(store.Leases).Put("malformed", []byte{1})
	batch.Commit(0)
	takeSnapshot(t, source, 1, 1)

	r.fsm.cfg.OnFailure = nil
	transferSnapshotWithError(t, source, r, lock.ErrMalformedRecord)
}
