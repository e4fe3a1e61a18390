package store

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/notify"
)

// BudgetConfig limits the memory for writes that are applied but not checkpointed, in bytes.
type BudgetConfig struct {
	MemtableBytes int64 // per store; 0 means 64 MiB, or more for scattered writes (see MemoryBudget.memtableLimit)
	NodeBytes     int64 // total for all stores of a node; 0 means 256 MiB
	// FullDiskBytes is the total that is always admitted while a checkpoint waits for disk space. Puts that were already
	// proposed precede the deletes in the log, and may need more than a limit that was lowered to fit the disk.
	FullDiskBytes int64
	// OpenVerifyBytes is the total size of the data files that Open verifies itself. 0 means 64 MiB, which takes about 20 ms
	// if the files are cached. If it is negative, all files are left to Store.Verify.
	OpenVerifyBytes int64
	// Meter receives the waits of disk reads for their concurrency limit. It is optional.
	Meter *admission.Meter
}

// Defaults of BudgetConfig.
const (
	DefaultMemtableBytes = 64 << 20
	DefaultNodeBytes     = 256 << 20

	defaultOpenVerifyBytes = 64 << 20
)

// MemoryBudget limits the resources shared by a node's stores: memory for writes that are applied but not checkpointed,
// and memory for the pages of a checkpoint. It also serializes checkpoints, serializes rewrites, and limits concurrent
// disk reads. It is safe for concurrent use.
//
// A checkpoint frees its memory in one step. If new writes were admitted at full speed until the memory is full, they
// would then stall for a whole checkpoint. So above pressureThreshold they are increasingly throttled: in the time of one
// checkpoint, they get two thirds of the memory that is left.
type MemoryBudget struct {
	config          BudgetConfig
	limit           atomic.Int64  // NodeBytes, or less if there is little free disk space; see LimitToSpace
	lowSpace        atomic.Bool   // see SetLowSpace
	usedBytes       atomic.Int64  // memory for writes that are applied but not checkpointed
	storeCount      atomic.Int64  // len(stores), for use without mu
	urgentCallers   atomic.Int32  // callers of expediteBackgroundWork in all stores
	checkpointToken chan struct{} // holds one token, which allows one store to write a checkpoint
	rewriteToken    chan struct{} // holds one token, which allows one store to rewrite its file
	clock           stopwatch
	readAheadLeft   atomic.Int64  // bytes that stores may still read ahead; see Store.ReadAhead
	openVerifyLeft  atomic.Int64  // what remains of BudgetConfig.OpenVerifyBytes
	readSlots       chan struct{} // semaphore for disk reads; see Store.acquireReader

	memoryFreed notify.Signal // some memory was freed, or the limit was raised

	mu             sync.Mutex // guards the fields below
	stores         []*Store
	usedWhenFull   int64         // value of usedBytes when a store last began to wait for free disk space
	checkpointTime time.Duration // duration of recent checkpoints, excluding pauses; 0 before the first
	// requiredFreeShare is the fraction of the memory above pressureThreshold that must still be free at requiredFreeAt. It
	// decays exponentially.
	requiredFreeShare float64
	requiredFreeAt    time.Duration // measured by clock
	// checkpointMemoryBound is at least the estimateCheckpointMemory of every store. It spares most writes a scan of all stores.
	checkpointMemoryBound int64
}

const (
	// maxCheckpointTime limits MemoryBudget.checkpointTime, because a slow disk may stall a checkpoint for long.
	// WriteDelay also returns it if there is no memory left at all.
	maxCheckpointTime = 10 * time.Second
	// minRequiredFree is the lowest value of MemoryBudget.requiredFreeShare: below it, writes are not slowed down further.
	minRequiredFree = 1e-3
)

// NewMemoryBudget creates a budget. Fields of c that are zero get their defaults.
func NewMemoryBudget(c BudgetConfig) *MemoryBudget {
	if c.NodeBytes <= 0 {
		c.NodeBytes = DefaultNodeBytes
	}

	b := &MemoryBudget{
		config:          c,
		checkpointToken: make(chan struct{}, 1),
		rewriteToken:    make(chan struct{}, 1),
		clock:           startStopwatch(),
		readSlots:       make(chan struct{}, maxFileReads()),
	}
	b.checkpointToken <- struct{}{}
	b.rewriteToken <- struct{}{}
	b.limit.Store(c.NodeBytes)
	b.readAheadLeft.Store(readAheadFactor * c.NodeBytes)
	b.openVerifyLeft.Store(cmp.Or(c.OpenVerifyBytes, defaultOpenVerifyBytes))
	return b
}

// takeOpenVerifyBytes reports whether Open may verify a file of this size, and counts it if so.
func (b *MemoryBudget) takeOpenVerifyBytes(size int64) bool {
	if b.openVerifyLeft.Add(-size) < 0 {
		b.openVerifyLeft.Add(size)
		return false
	}
	return true
}

// LimitToSpace lowers the memory limit if there is little free disk space, so that all of the memory can still be
// checkpointed. free is the space that checkpoints may use. The limit is at least minLimitBytes.
func (b *MemoryBudget) LimitToSpace(free int64) {
	limit := min(max(free/requiredSpacePerByte, minLimitBytes), b.config.NodeBytes)
	before := b.limit.Swap(limit)
	if limit > before {
		b.memoryFreed.Notify()
	} else if limit < before && b.underPressure() {
		b.requestLargestCheckpoint()
	}
}

// SetLowSpace sets whether the disk is nearly full. The stores then avoid work that needs additional space.
func (b *MemoryBudget) SetLowSpace(low bool) { b.lowSpace.Store(low) }

// minLimitBytes still allows writes, in small checkpoints, while there is no space for larger ones.
const minLimitBytes = 2 << 20

// requiredSpacePerByte is the free disk space that is required for each byte in memory.
const requiredSpacePerByte = 2 * maxWritesPerByte

// pressureThreshold returns the memory use above which the store with the most to write must write a checkpoint.
func (b *MemoryBudget) pressureThreshold() int64 { return b.limit.Load() / 4 * 3 }

// staggeredStores is the number of stores from which their checkpoints are staggered enough to divide the whole budget among
// them: on average, a memtable is then half full.
const staggeredStores = 6

// memtableLimit returns the size at which a memtable is full, given the size of the pages that it dirties.
//
// With fewer than staggeredStores, one share stays free for the writes that arrive during a checkpoint. The meta shard uses
// little of its share, so four data shards fill at most two thirds of the budget together. So does a single one, whose frozen and
// active memtables get a third each.
func (b *MemoryBudget) memtableLimit(dirtyPageBytes int64) int64 {
	if b.config.MemtableBytes > 0 {
		return b.config.MemtableBytes
	}
	shares := max(b.storeCount.Load(), 2)
	if shares < staggeredStores {
		shares++
	}
	return max(min(dirtyPageBytes, b.limit.Load()/shares), DefaultMemtableBytes)
}

// UsedBytes returns the memory for writes that are applied but not checkpointed.
func (b *MemoryBudget) UsedBytes() int64 { return b.usedBytes.Load() }

// WaitForMemory blocks while there is no memory for more writes. Call it, or WriteDelay, before new writes are
// proposed, but never in the state machine: committed entries must be applied.
func (b *MemoryBudget) WaitForMemory(ctx context.Context) error {
	for {
		// Subscribe before checking, so that no notification is missed.
		freed := b.memoryFreed.Wait()
		if !b.exceeded() {
			return nil
		}
		b.requestLargestCheckpoint()
		select {
		case <-freed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (b *MemoryBudget) exceeded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	used := b.memoryUse()
	return used > b.limit.Load() && used > b.maxMemoryUse()
}

// While a store waits for disk space, the node admits an extra NodeBytes/deleteReserveFraction of memory, so that deletes
// can still be applied.
const deleteReserveFraction = 8

// minDeleteReserveBytes is the minimum of this additional memory, because puts that were already proposed may take some of
// it.
const minDeleteReserveBytes = 4 << 20

// maxMemoryUse returns the memory use up to which writes are admitted. A store that waits for free disk space frees no
// memory until a client deletes keys. So the limit is higher then, to admit these deletes. The caller holds b.mu.
func (b *MemoryBudget) maxMemoryUse() int64 {
	limit := b.limit.Load()
	if b.anyStoreWaitsForSpace() {
		reserve := max(b.config.NodeBytes/deleteReserveFraction, minDeleteReserveBytes)
		limit = max(limit, b.config.FullDiskBytes, min(b.usedWhenFull, 2*b.config.NodeBytes)+reserve)
	}
	return limit
}

// anyStoreWaitsForSpace reports whether a checkpoint waits for free disk space. The caller holds b.mu.
func (b *MemoryBudget) anyStoreWaitsForSpace() bool {
	return slices.ContainsFunc(b.stores, func(s *Store) bool { return s.waitsForSpace.Load() })
}

// markStoreWaiting records that a store waits for free disk space from now on.
func (b *MemoryBudget) markStoreWaiting(s *Store) {
	b.mu.Lock()
	b.usedWhenFull = b.usedBytes.Load()
	s.waitsForSpace.Store(true)
	b.mu.Unlock()
	b.memoryFreed.Notify()
}

// WriteDelay returns how long to delay new writes, and a channel that is closed when memory was freed. Call it again after
// either.
func (b *MemoryBudget) WriteDelay() (after time.Duration, freed <-chan struct{}) {
	freed = b.memoryFreed.Wait()
	b.mu.Lock()
	used := b.memoryUse()
	limit := b.limit.Load()
	if used <= limit {
		headroom := limit - limit/4*3 // the memory above pressureThreshold
		after = b.delayFor(float64(limit-used) / float64(headroom))
	}
	if used <= limit || used <= b.maxMemoryUse() {
		b.mu.Unlock()
		return after, freed
	}
	b.mu.Unlock()

	b.requestLargestCheckpoint()
	return maxCheckpointTime, freed
}

// delayFor returns the time until requiredFreeShare has decayed to freeShare, the fraction of the memory above
// pressureThreshold that is currently free. The caller holds b.mu.
//
// For example, with a limit of 256 MiB, throttling covers the 64 MiB above 192 MiB. If checkpoints take 2 s, the memory
// that must stay free shrinks by a factor of e every 2 s: from about 64 MiB to 24 MiB, and then to 9 MiB. Writers that are
// ahead of this curve wait for it. If 32 MiB must be free and only 24 MiB are, the delay is 2 s * ln(32/24), or 0.6 s.
func (b *MemoryBudget) delayFor(freeShare float64) time.Duration {
	freeShare = min(max(freeShare, minRequiredFree), 1)
	if b.checkpointTime == 0 {
		return 0
	}

	now := b.clock.elapsed()
	duration := float64(b.checkpointTime)
	b.requiredFreeShare *= math.Exp(-float64(now-b.requiredFreeAt) / duration)

	// An idle period must not earn a burst, beyond a small allowance for writes that are already in flight.
	b.requiredFreeShare = max(b.requiredFreeShare, freeShare*math.Exp(-1.0/16))
	b.requiredFreeAt = now
	return time.Duration(duration * math.Log(max(b.requiredFreeShare/freeShare, 1)))
}

// memoryUse returns the memory use that NodeBytes limits: the writes in memory, or the pages that the largest
// checkpoint will write, whichever is more. Up to half of the limit, where no decision depends on it, the result may be too
// low. The caller holds b.mu.
func (b *MemoryBudget) memoryUse() int64 {
	usage := b.usedBytes.Load()
	if b.checkpointMemoryBound <= max(usage, b.limit.Load()/2) {
		return usage
	}

	b.checkpointMemoryBound = 0
	for _, s := range b.stores {
		estimate := s.estimateCheckpointMemory()
		b.checkpointMemoryBound = max(b.checkpointMemoryBound, estimate)
		// A store that waits for disk space must not block the deletes that would free it.
		if !s.waitsForSpace.Load() {
			usage = max(usage, estimate)
		}
	}
	return usage
}

// reportCheckpointMemory must be called after estimateCheckpointMemory has risen.
func (s *Store) reportCheckpointMemory() {
	estimate := s.estimateCheckpointMemory()
	b := s.config.Budget
	b.mu.Lock()
	defer b.mu.Unlock()
	b.checkpointMemoryBound = max(b.checkpointMemoryBound, estimate)
}

// underPressure reports whether checkpoints must run before other background work.
func (b *MemoryBudget) underPressure() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.memoryUse() > b.pressureThreshold()
}

// AdmitsOptionalWrites reports whether the node has memory for writes that can wait, without delaying any others. If not, it
// requests a checkpoint. A nearly full disk always admits them, because the next checkpoint may depend on deletes.
func (s *Store) AdmitsOptionalWrites() bool {
	b := s.config.Budget
	b.mu.Lock()
	admits := b.memoryUse() <= b.limit.Load()/2 || b.lowSpace.Load() || b.anyStoreWaitsForSpace()
	b.mu.Unlock()
	if admits {
		return true
	}

	if !b.hasCheckpointWork() {
		b.requestLargestCheckpoint()
	}
	return false
}

// hasCheckpointWork reports whether a checkpoint runs, or an urgent one is needed.
func (b *MemoryBudget) hasCheckpointWork() bool {
	return len(b.checkpointToken) == 0 || b.urgentCallers.Load() > 0 || b.underPressure()
}

// recordCheckpointTime records the duration of a checkpoint. The recorded time falls slowly, because a short checkpoint may
// just have had little to write.
func (b *MemoryBudget) recordCheckpointTime(duration time.Duration) {
	b.mu.Lock()
	b.checkpointTime = min(max(duration, b.checkpointTime*7/8), maxCheckpointTime)
	b.mu.Unlock()
}

// addUsed adds n bytes to the memory use. n may be negative.
func (b *MemoryBudget) addUsed(n int64) {
	used := b.usedBytes.Add(n)
	if n < 0 {
		b.memoryFreed.Notify()
	}
	// Request a checkpoint when the threshold is crossed, and again when a checkpoint has not freed enough.
	threshold := b.pressureThreshold()
	wasBelow := used-n <= threshold
	if used > threshold && (wasBelow || n < 0) {
		b.requestLargestCheckpoint()
	}
}

// requestLargestCheckpoint requests a checkpoint from the store with the most to write.
func (b *MemoryBudget) requestLargestCheckpoint() {
	b.mu.Lock()
	defer b.mu.Unlock()

	var fullest *Store
	var maxBytes int64
	for _, s := range b.stores {
		memtableBytes := s.view.Load().active.bytes.Load()
		if n := max(memtableBytes, s.estimateCheckpointMemory()); n > maxBytes {
			fullest = s
			maxBytes = n
		}
	}
	if fullest != nil {
		fullest.requestCheckpoint()
	}
}

// fileBytes returns the total size of the data in all data files.
func (b *MemoryBudget) fileBytes() (bytes int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, s := range b.stores {
		bytes += s.durableMeta.Load().Size
	}
	return bytes
}

func (b *MemoryBudget) addStore(s *Store) {
	b.mu.Lock()
	b.stores = append(b.stores, s)
	b.storeCount.Store(int64(len(b.stores)))
	b.mu.Unlock()
}

func (b *MemoryBudget) removeStore(s *Store) {
	b.mu.Lock()
	b.stores = slices.DeleteFunc(b.stores, func(o *Store) bool { return o == s })
	b.storeCount.Store(int64(len(b.stores)))
	b.mu.Unlock()
}
