package fsm

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/msgpack"
	"github.com/kvd-io/kvd/store"
)

// A follower installs a snapshot from its leader in these steps, which Raft drives:
//
//  1. SnapshotStore.Create returns a snapshotSink, which writes the stream to a new file.
//  2. snapshotSink.Close verifies the file, and registers it as a receivedSnapshot under a unique ID.
//  3. SnapshotStore.Open returns the receivedSnapshot for that ID.
//  4. FSM.Restore takes over the file instead of reading it, which avoids a second copy of the shard's data.
//
// Only the first caller of takeSnapshotFile gets the file, so it is either installed or dropped, never both.

// SnapshotStore presents the store's last durable checkpoint to Raft as its only snapshot. A snapshot is streamed directly
// from the data file. A received snapshot is written once, to a file that then replaces the data file.
//
// Raft must run with NoSnapshotRestoreOnStart, because the store loads its state itself.
type SnapshotStore struct {
	ctx    context.Context //nolint:containedctx // the replica's context: raft passes none to a sink
	store  *store.Store
	logger *slog.Logger

	mu            sync.Mutex        // guards the fields below
	received      *receivedSnapshot // completely received, but not installed yet
	receivedCount uint64            // number of received snapshots, which makes their ids unique
}

var _ raft.SnapshotStore = (*SnapshotStore)(nil)

// NewSnapshotStore returns the snapshot store for st, which must be the FSM's store. Close it after Raft has shut down.
// Canceling ctx aborts the verification of a received snapshot, which would otherwise delay Raft's shutdown.
func NewSnapshotStore(ctx context.Context, st *store.Store, logger *slog.Logger) *SnapshotStore {
	if logger == nil {
		logger = slog.Default()
	}
	return &SnapshotStore{ctx: ctx, store: st, logger: logger}
}

// Close drops a received snapshot that was not installed.
func (s *SnapshotStore) Close() error {
	s.setReceived(nil)
	return nil
}

// Create implements raft.SnapshotStore, for a snapshot from a leader.
func (s *SnapshotStore) Create(version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	if version != raft.SnapshotVersionMax {
		return nil, fmt.Errorf("create snapshot: version %d is not supported", version)
	}
	return &snapshotSink{store: s, meta: raft.SnapshotMeta{
		Version:            version,
		ID:                 snapshotID(index, term),
		Index:              index,
		Term:               term,
		Configuration:      configuration,
		ConfigurationIndex: configurationIndex,
	}}, nil
}

// List implements raft.SnapshotStore.
func (s *SnapshotStore) List() ([]*raft.SnapshotMeta, error) {
	meta := s.store.CheckpointMeta()
	if meta.Index == 0 {
		return nil, nil
	}
	listed, err := snapshotMeta(meta)
	if err != nil {
		return nil, fmt.Errorf("list snapshots: %w", err)
	}
	return []*raft.SnapshotMeta{listed}, nil
}

// Open implements raft.SnapshotStore. Given any checkpoint ID, it opens the newest checkpoint and returns that
// checkpoint's metadata.
func (s *SnapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.mu.Lock()
	r := s.received
	s.mu.Unlock()
	if r != nil && r.meta.ID == id {
		meta := r.meta
		return &meta, r, nil
	}

	var index, term uint64
	if _, err := fmt.Sscanf(id, snapshotIDFormat, &index, &term); err != nil {
		return nil, nil, fmt.Errorf("open snapshot %q: %w", id, ErrNoSnapshot)
	}

	checkpoint, source, err := s.store.OpenSnapshot()
	if err != nil {
		return nil, nil, fmt.Errorf("open snapshot %q: %w", id, err)
	}
	meta, err := snapshotMeta(checkpoint)
	if err == nil && checkpoint.Index < index {
		err = ErrNoSnapshot
	}
	if err != nil {
		source.Close()
		return nil, nil, fmt.Errorf("open snapshot %q: %w", id, err)
	}
	return meta, source, nil
}

// setReceived makes a received snapshot available to Open, and drops the previous one.
func (s *SnapshotStore) setReceived(r *receivedSnapshot) {
	s.mu.Lock()
	old := s.received
	s.received = r
	if r != nil {
		s.receivedCount++
		r.meta.ID = fmt.Sprintf("received-%d-%s", s.receivedCount, r.meta.ID)
	}
	s.mu.Unlock()

	if old != nil {
		old.drop()
	}
}

const snapshotIDFormat = "checkpoint-%d-%d"

func snapshotID(index, term uint64) string { return fmt.Sprintf(snapshotIDFormat, index, term) }

// snapshotMeta converts the store's metadata for Raft.
func snapshotMeta(m store.SnapshotMeta) (*raft.SnapshotMeta, error) {
	configuration, err := decodeConfiguration(m.Configuration)
	if err != nil {
		return nil, fmt.Errorf("checkpoint at index %d: %w", m.Index, err)
	}
	return &raft.SnapshotMeta{
		Version:            raft.SnapshotVersionMax,
		ID:                 snapshotID(m.Index, m.Term),
		Index:              m.Index,
		Term:               m.Term,
		Configuration:      configuration,
		ConfigurationIndex: m.ConfigurationIndex,
		Size:               m.Size,
	}, nil
}

// decodeConfiguration is like raft.DecodeConfiguration, but returns an error for corrupt data instead of panicking or
// allocating excessively.
func decodeConfiguration(data []byte) (c raft.Configuration, err error) {
	if len(data) == 0 {
		return c, nil
	}
	if err := msgpack.Check(data); err != nil {
		return c, fmt.Errorf("decode raft configuration: %w", err)
	}

	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("decode raft configuration: %v", r)
		}
	}()
	return raft.DecodeConfiguration(data), nil
}

// snapshotSink writes a snapshot from a leader to a file next to the data file.
type snapshotSink struct {
	store   *SnapshotStore
	meta    raft.SnapshotMeta
	install *store.Install // nil until the first Write
}

// ID implements raft.SnapshotSink. After Close, Open accepts this id.
func (s *snapshotSink) ID() string { return s.meta.ID }

// Write implements raft.SnapshotSink.
func (s *snapshotSink) Write(p []byte) (int, error) {
	if s.install == nil {
		// Free the disk space of any earlier snapshot that was never installed.
		s.store.setReceived(nil)
		install, err := s.store.store.NewInstall()
		if err != nil {
			return 0, fmt.Errorf("receive snapshot %d: %w", s.meta.Index, err)
		}
		s.install = install
	}

	n, err := s.install.Write(p)
	s.meta.Size += int64(n)
	return n, err
}

// Close implements raft.SnapshotSink.
func (s *snapshotSink) Close() error {
	if s.install == nil {
		return fmt.Errorf("close snapshot %d: nothing was written", s.meta.Index)
	}

	install := s.install
	s.install = nil
	if err := install.Finish(s.store.ctx); err != nil {
		install.Abort()
		return fmt.Errorf("receive snapshot %d: %w", s.meta.Index, err)
	}
	if have := install.Meta(); have.Index != s.meta.Index || have.Term != s.meta.Term {
		install.Abort()
		return fmt.Errorf("receive snapshot %d of term %d: its data is from index %d, term %d",
			s.meta.Index, s.meta.Term, have.Index, have.Term)
	}

	r := &receivedSnapshot{meta: s.meta, install: install}
	s.store.setReceived(r)
	s.meta.ID = r.meta.ID
	return nil
}

// Cancel implements raft.SnapshotSink.
func (s *snapshotSink) Cancel() error {
	if s.install != nil {
		s.install.Abort()
		s.install = nil
	}
	return nil
}

// receivedSnapshot is a completely received snapshot. Raft passes it from SnapshotStore.Open to FSM.Restore as an
// io.ReadCloser, but it is never read.
type receivedSnapshot struct {
	meta raft.SnapshotMeta

	mu      sync.Mutex
	install *store.Install // guarded by mu; nil after takeSnapshotFile
}

// takeSnapshotFile transfers ownership of the received file to the caller. Later calls return nil.
func (r *receivedSnapshot) takeSnapshotFile() *store.Install {
	r.mu.Lock()
	defer r.mu.Unlock()
	install := r.install
	r.install = nil
	return install
}

func (r *receivedSnapshot) drop() {
	if install := r.takeSnapshotFile(); install != nil {
		install.Abort()
	}
}

// Read implements io.Reader. It always fails, because received snapshots are not read back.
func (r *receivedSnapshot) Read([]byte) (int, error) {
	return 0, fmt.Errorf("read snapshot %d: %w", r.meta.Index, ErrForeignSnapshot)
}

// Close implements io.Closer. Raft calls it after Restore. It drops the snapshot, unless Restore has installed it.
func (r *receivedSnapshot) Close() error {
	r.drop()
	return nil
}
