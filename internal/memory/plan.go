package memory

import (
	"cmp"
	"math"
	"runtime/debug"

	"github.com/kvd-io/kvd/internal/cgroup"
)

// For example, NewPlan divides 4 GiB as follows by default:
//
//	page cache and socket buffers   1024 MiB
//	Heap                            3072 MiB
//	  uncheckpointed writes          768 MiB   DefaultWrites (256 MiB) times heapPerWriteByte
//	  LogCache                       256 MiB
//	  Clients                       2048 MiB   the rest
//
// Uncheckpointed writes have been applied in memory, but are not in the data files yet.

const (
	// MinTotal is the smallest memory limit that a node can stay within under load.
	MinTotal = 256 << 20
	// assumedTotal is the memory of a host that does not report it.
	assumedTotal = 16 << 30
	// heapQuarters is the heap's share of the memory. The rest is for the page cache and socket buffers.
	heapQuarters = 3
	// heapPerWriteByte is the heap needed for each uncheckpointed byte: one for the write, one for the pages of its
	// checkpoint, and one for garbage.
	heapPerWriteByte = 3
	// baseHeap is the heap for everything except uncheckpointed writes under normal load.
	baseHeap = 256 << 20
	// The caches of the Raft logs get 1/logCacheDivisor of the heap.
	logCacheDivisor = 12
	// Clients get at least 1/minClientsDivisor of the heap, however much is configured for uncheckpointed writes.
	minClientsDivisor = 4
)

// Defaults for uncheckpointed writes. With more than MaxWriteBytes, replaying the log after a restart takes too long.
const (
	MinWriteBytes    = 8 << 20
	normalWriteBytes = 256 << 20
	MaxWriteBytes    = 1 << 30
)

// Plan divides the memory of a node. All sizes are in bytes.
type Plan struct {
	Heap          int64 // the heap limit, which covers all other sizes
	NormalHeap    int64 // the heap needed while clients use little of their budget
	DefaultWrites int64 // limit for uncheckpointed writes, unless one is configured
	LogCache      int64
	Clients       int64 // the limit of the Budget
	// Tight is set if the configured limit on uncheckpointed writes, or else the normal one, needs over half of the heap.
	Tight bool
}

// NewPlan divides total bytes. writes is the configured limit of uncheckpointed writes, or 0.
//
// Buffering more writes makes checkpoints cheaper, because more keys share a page. The default limit therefore grows with
// total, as long as NormalHeap leaves three quarters of the memory to the page cache.
func NewPlan(total, writes int64) Plan {
	p := Plan{Heap: total / 4 * heapQuarters}

	scaledWrites := (total/4 - baseHeap) / heapPerWriteByte
	p.DefaultWrites = min(max(scaledWrites, normalWriteBytes), MaxWriteBytes)
	// Writes get at most half of the heap by default.
	halfHeapWrites := p.Heap / 2 / heapPerWriteByte
	p.DefaultWrites = max(min(p.DefaultWrites, halfHeapWrites), MinWriteBytes)

	writeHeap := WriteHeap(cmp.Or(writes, p.DefaultWrites))
	p.NormalHeap = min(baseHeap+writeHeap, p.Heap)
	p.Tight = heapPerWriteByte*cmp.Or(writes, normalWriteBytes) > p.Heap/2

	p.LogCache = p.Heap / logCacheDivisor
	remaining := p.Heap - p.LogCache - writeHeap
	p.Clients = min(max(remaining, p.Heap/minClientsDivisor), math.MaxInt)
	return p
}

// WriteHeap returns the heap that a plan sets aside for a limit of uncheckpointed writes.
func WriteHeap(writes int64) int64 { return heapPerWriteByte * writes }

// Available returns the memory that the process may use, according to GOMEMLIMIT, its container and its host.
func Available() int64 {
	heapLimit := debug.SetMemoryLimit(-1) // a negative value only reads the limit
	return available(heapLimit, cgroup.MemoryLimit())
}

// available derives the total memory from the stricter of the two limits. math.MaxInt64 means no limit.
func available(heapLimit, processLimit int64) int64 {
	switch {
	case heapLimit < processLimit/4*heapQuarters:
		return heapLimit / heapQuarters * 4
	case processLimit == math.MaxInt64:
		return assumedTotal
	}
	return processLimit
}
