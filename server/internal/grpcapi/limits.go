package grpcapi

import (
	"time"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/limits"
)

// Request limits; see package limits.
const (
	MaxKeyBytes        = limits.MaxKeyBytes
	MaxValueBytes      = limits.MaxValueBytes
	MaxSpaceValueBytes = limits.MaxSpaceValueBytes
	MaxBatchOps        = limits.MaxBatchOps
	MaxBatchBytes      = limits.MaxBatchBytes
	MaxDeleteRange     = limits.MaxDeleteRange
	MaxTxnOps          = limits.MaxTxnOps
	MaxTxnRanges       = limits.MaxTxnRanges
	MaxTxnBytes        = limits.MaxTxnBytes
	MinLeaseTTL        = limits.MinLeaseTTL
	MaxLeaseTTL        = limits.MaxLeaseTTL
	MaxLockValueBytes  = limits.MaxLockValueBytes
	MaxLockOwnerBytes  = limits.MaxLockOwnerBytes
	MaxLockDelay       = limits.MaxLockDelay
	MaxTxnFences       = limits.MaxTxnFences
	MaxMessageBytes    = limits.MaxMessageBytes
)

// Limits on concurrency and on response sizes.
const (
	// maxInFlightMessages is how many messages of one Batch stream are in flight at a time. The node does not read the next
	// one until it has responded to one of them. A client sends up to half as many with transactions without
	// waiting. If their shards wait for a slow disk, reads must still get through.
	maxInFlightMessages = 384
	// maxConcurrentStreams bounds the in-flight requests on one connection.
	maxConcurrentStreams = 16384
	// maxConcurrentRanges bounds concurrent range reads: first pages of Range, digests, and ranges in transactions.
	maxConcurrentRanges = 64
	// maxRangePageBytes bounds a page of a range.
	maxRangePageBytes = 512 << 10
	// maxFirstPageKeys and maxFirstPageBytes bound the first page of a range. They are low because that page does not give
	// way to small operations (see longReads), and because first pages are frequent: a client that reads several shards
	// restarts until it has a consistent snapshot of all of them.
	maxFirstPageKeys  = 2000
	maxFirstPageBytes = 128 << 10
	// One response lists at most maxListedItems leases or locks, maxLeaseKeys keys of a lease, and maxListedLockClients
	// holders and waiters of a lock.
	maxListedItems       = 1000
	maxLeaseKeys         = 10_000
	maxListedLockClients = 1000
	// Such a response is truncated at maxListedBytes. An element takes at most listedItemOverheadBytes in addition to its
	// names and values.
	maxListedBytes          = 4 << 20
	listedItemOverheadBytes = 64
	// maxGroupBytes is the size at which the writes of one message are split across log entries. Larger entries would delay
	// the small ones behind them.
	maxGroupBytes = 256 << 10
)

// Request timeouts.
const (
	// defaultTimeout is for requests without a deadline of their own.
	defaultTimeout = timing.ClientRequest
	// maxTimeout caps deadlines, so that nothing waits forever.
	maxTimeout = 60 * time.Second
)
