package store

import (
	"errors"
	"fmt"
	"hash/maphash"
	"io/fs"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/store/dedupe"
)

// view is an immutable set of the layers that hold the data: the memtables, newest first, and the file.
type view struct {
	active *memtable
	frozen *memtable // being written by a checkpoint, or nil
	file   *file
}

// Store is the state of one replica. Begin, SetConfiguration, Dedupe, Records and Install modify it, and must be called
// only by the state machine's goroutine. All other methods are safe for concurrent use.
type Store struct {
	config Config
	log    *slog.Logger
	seed   maphash.Seed // seeds the memtables' hash indexes

	publishedState        atomic.Pointer[appliedState]
	view                  atomic.Pointer[view]
	durableMeta           atomic.Pointer[SnapshotMeta] // describes the last checkpoint
	compactedByCheckpoint atomic.Uint64                // CompactedRevision when the last checkpoint began
	replacedBytes         atomic.Uint64                // see ReplacedBytes

	mu              sync.Mutex  // guards the fields below
	batchOpen       bool        // a batch has begun and not ended
	batchReader     *fileReader // used by batches only; reads batchReaderFile
	batchReaderFile *file
	pendingFreeze   *freezeRequest    // a checkpoint that waits for the end of the open batch
	snapshotStreams []*snapshotStream // being streamed to other replicas
	installFiles    []string          // files of unfinished installs

	diagnosis diagnosis

	batch             Batch                    // the only batch, reused for each entry
	dedupe            *dedupe.Table            // changed only while a batch is open
	records           [recordKindCount]Records // changed only while a batch is open
	budgetUsage       budgetUsage
	appliedWaiters    waiters
	countCache        countCache
	usage             usageCounter
	ownedUsage        usageCounter // has only the empty prefix
	tally             tallyCounter
	hints             hints
	lastInstallNumber atomic.Uint64 // makes the file names of installs unique
	wantedFormat      atomic.Uint32 // set by UpgradeFormat; 0 keeps the current format
	checkpoint        checkpointer
	rewrite           rewriteState
	pathState         pathState
	applyProgress     progressTracker // the open batch
	writeProgress     progressTracker // the running checkpoint or rewrite
	urgentCallers     atomic.Int32    // callers of expediteBackgroundWork
	shrinkEagerly     atomic.Bool     // see ShrinkEagerly
	waitsForSpace     atomic.Bool     // the next checkpoint needs more free disk space
	replayEnd         atomic.Uint64   // see SetReplayEnd
	fileWork          sync.WaitGroup  // goroutines that write hints, read ahead, or free the space of replaced files

	failure  atomic.Pointer[error]
	failOnce sync.Once
	failed   chan struct{} // closed when failure is set
	stop     chan struct{} // closed by Close
	stopOnce sync.Once
	stopped  chan struct{} // closed when the background goroutine has exited
}

// Suffixes of temporary files in the data file's directory. Open removes such files, because they are incomplete.
const (
	createSuffix  = ".create"
	installSuffix = ".install-"
	rewriteSuffix = ".rewrite"
)

// Open opens the store at cfg.Path, and creates it if it does not exist.
func Open(cfg Config) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}

	s := newStore(cfg)
	s.countCache.semaphore = make(chan struct{}, 1)
	s.checkpoint.init()
	s.batch.store = s
	for kind := range s.records {
		s.records[kind].kind = RecordKind(kind)
	}

	f, err := s.openOrCreate()
	if err != nil {
		return nil, fmt.Errorf("open store %s: %w", filepath.Base(cfg.Path), err)
	}
	err = s.verifyAtOpen(f)
	if err == nil {
		err = s.load(f)
	}
	if err != nil {
		f.retire()
		return nil, fmt.Errorf("open store %s: %w", filepath.Base(cfg.Path), err)
	}

	if f.fallback {
		s.log.Warn("untested version of bbolt: using a slower fallback; select a tested version in the go.mod of the application",
			"version", s.config.bboltVersion, "tested", testedBboltVersions)
	}
	if err := s.hints.open(s); err != nil {
		s.log.Warn("failed to read hints; log replay will be slower", "error", err)
	}

	s.config.Metrics.addStore(s)
	s.config.Budget.addStore(s)
	go s.backgroundLoop()
	return s, nil
}

// newStore returns a store without a file.
func newStore(cfg Config) *Store {
	cfg = cfg.withDefaults()
	return &Store{
		config:  cfg,
		log:     cfg.Logger,
		seed:    maphash.MakeSeed(),
		dedupe:  dedupe.New(),
		failed:  make(chan struct{}),
		stop:    make(chan struct{}),
		stopped: make(chan struct{}),
	}
}

func (s *Store) openOrCreate() (*file, error) {
	path := s.config.Path
	files := s.config.FS
	_, err := files.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return s.create()
	}
	if err != nil {
		return nil, err
	}

	f, err := openFile(path, s.fileOptions(), false /* create */)
	if err != nil {
		return nil, err
	}

	// Remove leftovers only after openFile has locked the data file. Without the lock, they may belong to a process that
	// still runs.
	if err := s.recoverFiles(f); err != nil {
		f.retire()
		return nil, err
	}
	return f, nil
}

// recoverFiles cleans up after a possible crash. It removes unfinished files, and makes the data file and its name durable.
func (s *Store) recoverFiles(f *file) error {
	if err := s.removeLeftovers(); err != nil {
		return err
	}
	if err := f.syncMetaPages(); err != nil {
		return err
	}
	return s.config.FS.SyncDir(filepath.Dir(s.config.Path))
}

func (s *Store) fileOptions() fileOptions {
	o := fileOptions{fs: s.config.FS, mmapBytes: s.config.MmapBytes, timeout: lockTimeout}
	if !slices.Contains(testedBboltVersions, s.config.bboltVersion) {
		o.fallback = true
		o.mmapBytes *= fallbackMmapFactor
	}
	return o
}

// create builds a new data file under another name and then renames it. So after a crash, there is either no data file or a
// complete one.
func (s *Store) create() (*file, error) {
	path := s.config.Path + createSuffix
	if err := s.removeLeftovers(); err != nil {
		return nil, err
	}

	f, err := openFile(path, s.fileOptions(), true /* create */)
	if err != nil {
		return nil, err
	}
	s.config.onStep("create:built")

	if err := s.replaceDataFile(path); err != nil {
		f.retire()
		return nil, err
	}
	s.config.onStep("create:placed")
	return f, nil
}

// replaceDataFile renames the file at path to the data file, and syncs the directory.
func (s *Store) replaceDataFile(path string) error {
	if err := s.config.FS.Rename(path, s.config.Path); err != nil {
		return fmt.Errorf("rename data file: %w", err)
	}
	s.config.onStep("renamed")
	if err := s.config.FS.SyncDir(filepath.Dir(s.config.Path)); err != nil {
		return fmt.Errorf("sync data directory: %w", err)
	}
	return nil
}

// leftoverFiles returns the names of unfinished files in the data file's directory.
func (s *Store) leftoverFiles() ([]string, error) {
	return s.siblingFiles(func(suffix string) bool {
		return suffix == createSuffix || suffix == rewriteSuffix || strings.HasPrefix(suffix, installSuffix)
	})
}

// siblingFiles returns the files whose name is the data file's name plus a suffix that wanted accepts.
func (s *Store) siblingFiles(wanted func(suffix string) bool) ([]string, error) {
	dir, base := filepath.Split(s.config.Path)
	if dir == "" {
		dir = "."
	}
	entries, err := s.config.FS.ReadDir(dir)
	if err != nil {
		return nil, err
	}

	var found []string
	for _, e := range entries {
		suffix, ok := strings.CutPrefix(e.Name(), base)
		if ok && wanted(suffix) {
			found = append(found, s.config.Path+suffix)
		}
	}
	return found, nil
}

func (s *Store) removeLeftovers() error {
	found, err := s.leftoverFiles()
	if err != nil {
		return fmt.Errorf("find unfinished files: %w", err)
	}
	for _, name := range found {
		s.log.Info("removing unfinished file", "file", filepath.Base(name))
		if err := s.config.FS.Remove(name); err != nil {
			return fmt.Errorf("remove unfinished file: %w", err)
		}
	}
	return nil
}

// load makes f the data file, and its content the state. It runs before the store is shared.
func (s *Store) load(f *file) error {
	state, size, err := s.loadState(f)
	if err != nil {
		return err
	}

	meta := state.meta(size)
	s.publishedState.Store(state)
	s.durableMeta.Store(&meta)
	s.compactedByCheckpoint.Store(meta.CompactedRevision)
	s.view.Store(&view{active: newMemtable(s.seed, state.State), file: f})
	s.resetDirtyPageBytes()
	return nil
}

// loadState reads the state of f, and loads the state machine's records and the dedupe table.
func (s *Store) loadState(f *file) (state *appliedState, size int64, err error) {
	err = catchFaults(func() error {
		tx, err := f.beginReadTx()
		if err != nil {
			return err
		}
		defer tx.Rollback() //nolint:errcheck // read-only transaction

		size = tx.Size()
		state, err = readState(tx.Bucket(metaBucket))
		if err != nil {
			return err
		}

		s.dedupe.Reset()
		for kind := range s.records {
			if err := s.records[kind].load(tx); err != nil {
				return err
			}
		}
		return forEachDedupeBlob(tx, s.dedupe.Load)
	})
	return state, size, err
}

// Close stops background work and closes the file. It writes no checkpoint, because the log has everything since the last
// one. No batch may be open, and none may begin.
func (s *Store) Close() error {
	s.stopOnce.Do(func() { close(s.stop) })
	<-s.stopped
	s.fileWork.Wait()
	s.hints.close()
	s.removeUnverifiedMarker()

	s.config.Budget.removeStore(s)
	s.leaveBudget()
	s.config.Metrics.removeStore(s)

	s.mu.Lock()
	s.dropBatchReader()
	streams := slices.Clone(s.snapshotStreams) // abort modifies the list
	s.mu.Unlock()
	for _, stream := range streams {
		stream.abort(ErrClosed)
	}

	f := s.view.Load().file
	f.retire()
	<-f.closed
	return f.closeErr
}

// Err returns nil, or the store's failure wrapped in ErrFailed.
func (s *Store) Err() error {
	if err := s.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// fail makes all methods return ErrFailed from now on. The caller must not hold s.mu.
func (s *Store) fail(cause error) error {
	s.failOnce.Do(func() {
		err := fmt.Errorf("%w: %w", ErrFailed, cause)
		s.failure.Store(&err)

		// A failed store writes no more checkpoints, and so never frees its memory. Other stores must not wait for that.
		s.config.Budget.removeStore(s)
		s.leaveBudget()

		close(s.failed)
		s.log.Error("store failed", "error", cause)
		s.config.Metrics.countFailure(s)
		s.config.OnFailure(err)
	})
	return s.Err()
}

// checkUsable returns an error if the store is closed or has failed.
func (s *Store) checkUsable() error {
	if err := s.Err(); err != nil {
		return err
	}
	select {
	case <-s.stop:
		return ErrClosed
	default:
		return nil
	}
}

// State returns the state after the last applied entry.
func (s *Store) State() State { return s.publishedState.Load().State }

// AppliedIndex returns the index of the last applied entry.
func (s *Store) AppliedIndex() uint64 { return s.publishedState.Load().AppliedIndex }

// Revision returns the last applied revision.
func (s *Store) Revision() uint64 { return s.publishedState.Load().Revision }

// OwnsSlot reports whether the shard owns a slot.
func (s *Store) OwnsSlot(slot uint16) bool { return s.publishedState.Load().Slots.Has(slot) }

// LayoutRevision returns the revision at which the shard's slots last changed.
func (s *Store) LayoutRevision() uint64 { return s.publishedState.Load().LayoutRevision }

// CheckpointMeta describes the last durable checkpoint. Its Configuration must not be modified.
func (s *Store) CheckpointMeta() SnapshotMeta { return *s.durableMeta.Load() }

// Dedupe returns the records for exactly-once execution. They may be changed only while a batch is open, because a
// checkpoint copies them between two batches.
func (s *Store) Dedupe() *dedupe.Table { return s.dedupe }
