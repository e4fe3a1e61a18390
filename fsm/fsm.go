package fsm

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/dedupe"
)

// Raft passes committed log entries to ApplyBatch. Each entry with commands goes through these steps:
//
//  1. It is decoded and checked as a whole (check.go). If this release does not understand it, the state machine stops,
//     because skipping the entry would make the replica diverge.
//  2. It is void if Raft logged it in a different term than it was proposed in, or if its first revision is not above the
//     store's. All replicas skip a void entry, so its commands can be proposed again.
//  3. Otherwise, applyEntry executes the commands (apply.go).
//
// The outcomes of client writes are kept in dedupe records, so that a retry is not executed twice. Records below a
// revision, the dedupe floor, are dropped. Replicas must agree on that floor, so updateDedupeFloor only suggests a value,
// which the leader puts into a later entry.

// DefaultDedupeRecords is the default for Config.DedupeRecords. That many records use about 15 MiB, or 45 MiB if each has
// its own client ID, as with idempotency keys.
const DefaultDedupeRecords = 256 << 10

// Config configures a state machine.
type Config struct {
	Shard uint32
	// Store must be open, and stay open for as long as Raft runs.
	Store  *store.Store
	Logger *slog.Logger // default: slog.Default()
	// OnFailure is called once, when the state machine stops because it does not understand an entry, or because the store
	// has failed. It is called by the goroutine that applies entries, and must not wait for that goroutine.
	OnFailure func(error)
	// OnRestore is called after an installed snapshot has replaced the state, and before Raft continues. The log must then
	// drop the records that the snapshot covers, unless it has a record with this index and term. May be nil.
	OnRestore func(index, term uint64) error
	// OnApplied is called with the highest revision of each entry, before the writes of the entry become readable. It is
	// also called with the revision of a state that was loaded. May be nil.
	OnApplied func(revision uint64)
	// OnPrepared is called when a part of a transaction was prepared, or when an attempt was recorded as finished. It is
	// also called if a loaded state has either. It must not block. May be nil.
	OnPrepared func()
	// OnResolved is called when a prepared transaction is resolved and its writes are readable. It must not block. May be
	// nil.
	OnResolved func(TxnID)
	// OnLeaseGranted is called for each lease that is granted. OnLeaseEnd is called for
	// each lease that has ended, and attached is true if keys are still attached to the lease. OnLockDelay is called for
	// each lock that is delayed. They must not block. May be nil.
	OnLeaseGranted func(lock.LeaseInfo)
	OnLeaseEnd     func(id uint64, attached bool)
	OnLockDelay    func(lock.Delay)
	// OnLeaseClock is called with the lease clock when an entry has a reading, before its writes become readable, and when a
	// state is loaded. OnTTLs is called with the number of TTLs that an entry has written and their earliest deadline, once they
	// are readable. They must not block. May be nil.
	OnLeaseClock func(ms uint64)
	OnTTLs       func(count int, deadlineMs uint64)
	// OnQueueChanges is called with the writes of an entry that can make messages available, once they are readable. It must not
	// block. May be nil.
	OnQueueChanges func([]QueueChange)
	// OnDeliveriesEnded is called likewise with the deliveries that an entry has ended.
	OnDeliveriesEnded func([]DeliveryEnd)
	// OnLayoutChange is called when the shard has received or given up slots and readers can see that, or when a loaded
	// state has slots that were moved. It must not block. May be nil.
	OnLayoutChange func()
	// OnHistoryHold is called when a hold on the history begins or changes, or when a loaded state has one. It must not
	// block. May be nil.
	OnHistoryHold func()
	// DedupeRecords is the number of dedupe records above which FSM.DedupeFloor returns a higher floor.
	DedupeRecords int
	Metrics       *Metrics // may be nil
}

// FSM is the state machine of one shard. Raft calls the methods of its interfaces. All other methods are safe for
// concurrent use.
//
// FSM must not implement StoreConfiguration. Without that method, Raft passes configuration changes to ApplyBatch, which
// also receives their term.
type FSM struct {
	cfg     Config
	store   *store.Store
	metrics shardMetrics

	// mu guards the fields below. It is held while a batch is applied, and briefly for a snapshot.
	mu                 sync.Mutex
	failure            error
	slots              *slot.Set // slots that the shard owns, or nil if it has never owned any
	layoutRevision     uint64    // revision at which slots last changed
	unowned            unownedSlots
	maxClosedRevision  uint64
	dedupeFloor        uint64
	compactedRevision  uint64
	recordsAtLastFloor int // number of dedupe records when wantedDedupeFloor was computed, or 0 if no floor is needed
	decoder            decoder
	intents            Intents
	leases             *lock.Leases
	locks              *lock.Locks
	historyHolds       historyHolds
	historySizes       historySizes
	revisionAges       revisionAges
	prefetchKeys       [][]byte // reused by prefetch

	// recentAborts holds the most recently aborted intents, to distinguish a commit after an abort from a duplicate commit. It
	// is not replicated state, so it must only affect logs and metrics.
	recentAborts []TxnID

	dedupeRecords     atomic.Int64  // number of dedupe records
	wantedDedupeFloor atomic.Uint64 // see DedupeFloor
}

var _ raft.BatchingFSM = (*FSM)(nil)

// New returns the state machine for the state in cfg.Store.
func New(cfg Config) *FSM {
	if cfg.Logger == nil {
		cfg.Logger = slog.Default()
	}
	cfg.Logger = cfg.Logger.With("shard", cfg.Shard)
	if cfg.DedupeRecords == 0 {
		cfg.DedupeRecords = DefaultDedupeRecords
	}

	if cfg.OnPrepared == nil {
		cfg.OnPrepared = func() {}
	}
	if cfg.OnResolved == nil {
		cfg.OnResolved = func(TxnID) {}
	}
	if cfg.OnApplied == nil {
		cfg.OnApplied = func(uint64) {}
	}
	if cfg.OnLeaseGranted == nil {
		cfg.OnLeaseGranted = func(lock.LeaseInfo) {}
	}
	if cfg.OnLeaseClock == nil {
		cfg.OnLeaseClock = func(uint64) {}
	}
	if cfg.OnTTLs == nil {
		cfg.OnTTLs = func(int, uint64) {}
	}
	if cfg.OnQueueChanges == nil {
		cfg.OnQueueChanges = func([]QueueChange) {}
	}
	if cfg.OnDeliveriesEnded == nil {
		cfg.OnDeliveriesEnded = func([]DeliveryEnd) {}
	}
	if cfg.OnLeaseEnd == nil {
		cfg.OnLeaseEnd = func(uint64, bool) {}
	}
	if cfg.OnLayoutChange == nil {
		cfg.OnLayoutChange = func() {}
	}
	if cfg.OnHistoryHold == nil {
		cfg.OnHistoryHold = func() {}
	}
	if cfg.OnLockDelay == nil {
		cfg.OnLockDelay = func(lock.Delay) {}
	}

	f := &FSM{
		cfg:     cfg,
		store:   cfg.Store,
		metrics: cfg.Metrics.forShard(cfg.Shard),
		leases:  lock.NewLeases(cfg.Store.Records(store.Leases), cfg.Store.Records(store.AttachedKeys)),
		locks:   lock.NewLocks(cfg.Store.Records(store.Locks)),
	}
	f.locks.ChargeOwnersOf(f.leases)

	f.intents.blockReaders()
	f.load()
	f.intents.unblockReaders()
	return f
}

// Intents returns the shard's prepared and decided transactions.
func (f *FSM) Intents() *Intents { return &f.intents }

// Leases returns the shard's leases. Call only methods that are safe for concurrent use.
func (f *FSM) Leases() *lock.Leases { return f.leases }

// Locks returns the shard's locks. Call only methods that are safe for concurrent use.
func (f *FSM) Locks() *lock.Locks { return f.locks }

// load reads the state from the store, at startup and after a snapshot is installed. The caller must have called
// f.intents.blockReaders.
func (f *FSM) load() {
	state := f.store.State()
	f.slots = state.Slots
	f.layoutRevision = state.LayoutRevision
	f.maxClosedRevision = state.MaxClosedRevision
	f.dedupeFloor = state.DedupeFloor
	f.compactedRevision = state.CompactedRevision

	f.store.Dedupe().RaiseFloor(state.DedupeFloor)
	f.recordsAtLastFloor = 0
	f.wantedDedupeFloor.Store(0)
	f.dedupeRecords.Store(int64(f.store.Dedupe().Len()))

	if err := f.intents.load(f.store); err != nil {
		f.fail(fmt.Errorf("load transactions: %w", err))
	}
	if f.intents.nonEmpty() || len(f.intents.finishedByAnchor) > 0 {
		f.cfg.OnPrepared()
	}

	if err := errors.Join(f.leases.Load(), f.locks.Load()); err != nil {
		f.fail(fmt.Errorf("load leases and locks: %w", err))
	}
	if err := f.historyHolds.load(f.store.Records(store.System)); err != nil {
		f.fail(fmt.Errorf("load history holds: %w", err))
	}
	if err := f.revisionAges.load(f.store.Records(store.System)); err != nil {
		f.fail(fmt.Errorf("load revision ages: %w", err))
	}
	if err := f.unowned.load(f.store.Records(store.System)); err != nil {
		f.fail(fmt.Errorf("load records of moving slots: %w", err))
	}

	if len(f.historyHolds.holdsByID) > 0 {
		f.cfg.OnHistoryHold()
	}
	f.cfg.OnLeaseClock(f.leases.Clock())
	f.leases.Publish()
	f.locks.Publish()
	f.cfg.OnApplied(state.Revision)
	if f.layoutRevision != 0 {
		f.cfg.OnLayoutChange()
	}
}

// Apply implements raft.FSM. Raft calls ApplyBatch instead.
func (f *FSM) Apply(log *raft.Log) any {
	return f.ApplyBatch([]*raft.Log{log})[0]
}

// ApplyBatch implements raft.BatchingFSM. The result of each log record is a *Result.
func (f *FSM) ApplyBatch(logs []*raft.Log) []any {
	f.mu.Lock()
	defer f.mu.Unlock()

	stats := f.metrics.beginBatch()
	responses := make([]any, len(logs))
	results := make([]Result, len(logs))
	for i, log := range logs {
		f.apply(log, &results[i], &stats)
		responses[i] = &results[i]
	}

	f.updateDedupeFloor()
	f.metrics.endBatch(&stats, int(f.dedupeRecords.Load()))
	return responses
}

// apply applies one log record. If that fails, it stops the state machine.
func (f *FSM) apply(log *raft.Log, result *Result, stats *batchStats) {
	if f.failure != nil {
		result.Err = fmt.Errorf("%w: %w", ErrStopped, f.failure)
		return
	}
	if log.Index <= f.store.AppliedIndex() {
		result.Err = ErrAlreadyApplied
		return
	}

	stats.entries++
	var err error
	switch log.Type {
	case raft.LogCommand:
		err = f.applyCommand(log, result, stats)
	case raft.LogConfiguration:
		f.store.SetConfiguration(log.Index, log.Term, log.Data)
	default:
		f.store.Begin(log.Index, log.Term).Commit(0 /* lastRevision */)
	}

	if err == nil && f.store.AppliedIndex() != log.Index {
		err = f.store.Err() // Commit itself returns no error
	}
	if err != nil {
		f.fail(fmt.Errorf("apply entry %d of term %d: %w", log.Index, log.Term, err))
		*result = Result{Err: f.failure}
	}
}

// applyCommand applies an entry with commands, unless the entry is void.
func (f *FSM) applyCommand(log *raft.Log, result *Result, stats *batchStats) error {
	e, err := f.decoder.decode(log.Data)
	defer f.decoder.release()
	if err != nil {
		return err
	}
	commands, err := checkEntry(e)
	if err != nil {
		return err
	}

	switch {
	case e.Term != log.Term:
		result.Void = VoidOtherTerm
	case e.BaseRevision <= f.store.Revision():
		result.Void = VoidOldBase
	default:
		stats.commands += commands
		return f.applyEntry(log, e, commands, result)
	}

	stats.voidEntries[result.Void-1]++
	// A void entry only advances the applied index.
	f.store.Begin(log.Index, log.Term).Commit(0 /* lastRevision */)
	return nil
}

// fail stops the state machine, so that it applies no more entries.
func (f *FSM) fail(err error) {
	if f.failure != nil {
		return
	}
	f.failure = err
	f.cfg.Logger.Error("state machine stopped", "error", err)
	if f.cfg.OnFailure != nil {
		f.cfg.OnFailure(err)
	}
}

// updateDedupeFloor recomputes the result of DedupeFloor when the dedupe table exceeds its limit.
func (f *FSM) updateDedupeFloor() {
	table := f.store.Dedupe()
	size := table.Len()
	f.dedupeRecords.Store(int64(size))

	limit := f.cfg.DedupeRecords
	if size <= limit {
		f.recordsAtLastFloor = 0
		f.wantedDedupeFloor.Store(0)
		return
	}

	// FloorForLimit reads all records, so call it again only after their number has grown.
	if f.recordsAtLastFloor != 0 && size < f.recordsAtLastFloor+limit/16 {
		return
	}
	f.recordsAtLastFloor = size
	f.wantedDedupeFloor.Store(table.FloorForLimit(f.DedupeRecordsKept()))
}

// DedupeFloor returns the floor that the leader should put into its next entry, so that old dedupe records are dropped. It
// returns 0 if there are few enough.
func (f *FSM) DedupeFloor() uint64 { return f.wantedDedupeFloor.Load() }

// RecordedOutcome returns the recorded outcome of an attempt, if there is one. It waits for the batch that is being applied.
func (f *FSM) RecordedOutcome(clientID, seq uint64) (Outcome, bool) {
	return f.RecordedOutcomeOf(clientID, &logpb.Command{Seq: seq})
}

// RecordedOutcomeOf is like RecordedOutcome, but only sets the outcome fields that apply to c.
func (f *FSM) RecordedOutcomeOf(clientID uint64, c *logpb.Command) (Outcome, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	record, verdict := f.store.Dedupe().Lookup(clientID, c.Seq)
	if clientID == 0 || c.Seq == 0 || verdict != dedupe.Found {
		return Outcome{}, false
	}
	return outcomeOf(record, c), true
}
