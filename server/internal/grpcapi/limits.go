package grpcapi

import (
	"time"

	"github.com/kvd-io/kvd/internal/timing"
)

// Request limits.
const (
	// MaxKeyBytes is the maximum key size.
	MaxKeyBytes = 4 << 10
	// MaxValueBytes is the maximum value size.
	MaxValueBytes = 1 << 20
	// MaxSpaceValueBytes is the maximum value size in an etcd keyspace, at feature level 1 and above.
	MaxSpaceValueBytes = 2 << 20
	// MaxBatchOps is the maximum number of operations per Batch stream message.
	MaxBatchOps = 4096
	// MaxBatchBytes is the maximum total size of keys and values per Batch stream message. The last value in a response
	// may exceed it.
	MaxBatchBytes = 4 << 20
	// MaxDeleteRange is the maximum number of keys deleted by one DeleteRange request.
	MaxDeleteRange = 1000
	// MaxTxnOps is the maximum number of operations in a transaction, across both branches. The same limit applies to its
	// compares.
	MaxTxnOps = 10_000
	// MaxTxnRanges is the maximum number of ranges in a transaction's compares and operations. It bounds execution time:
	// deleted keys count toward no other limit, but must still be skipped in every range.
	MaxTxnRanges = 256
	// MaxTxnBytes is the maximum total size of keys and values in a transaction, and in its response.
	MaxTxnBytes = 8 << 20
	// MinLeaseTTL and MaxLeaseTTL bound the TTL of a lease.
	MinLeaseTTL = time.Second
	MaxLeaseTTL = 10 * 365 * 24 * time.Hour
	// MaxLockValueBytes is the maximum size of a lock's value, and MaxLockOwnerBytes of its holder's name.
	MaxLockValueBytes = 64 << 10
	MaxLockOwnerBytes = 1 << 10
	// MaxLockDelay is the maximum time that a lock can remain unavailable after its holder is lost.
	MaxLockDelay = time.Hour
	// MaxTxnFences is the maximum number of fences in a transaction.
	MaxTxnFences = 256
	// MaxMessageBytes is the maximum gRPC message size. It accommodates any request within the limits above.
	MaxMessageBytes = 16 << 20
)

// Limits of what a node works on at a time.
const (
	// maxInFlightMessages is how many messages of one Batch stream are in flight at a time. The node does not read the next
	// one until the answer to one of them was sent. A client sends up to 16 messages with transactions to each shard without
	// waiting. If their shards wait for a slow disk, reads must still get through.
	maxInFlightMessages = 384
	// maxConcurrentStreams is the most calls in flight on one connection.
	maxConcurrentStreams = 16384
	// maxConcurrentRanges is how many reads of ranges run at a time: first pages of Range, reads of Digest, and ranges in
	// transactions.
	maxConcurrentRanges = 64
	// maxRangePageBytes is the size at which a page of a range is cut.
	maxRangePageBytes = 512 << 10
	// maxFirstPageKeys and maxFirstPageBytes bound the first page of a range. They are low because that page does not give
	// way to small operations (see longReads), and because first pages are frequent: a client that reads several shards
	// begins anew until it has read all of them at one instant.
	maxFirstPageKeys  = 2000
	maxFirstPageBytes = 128 << 10
	// One answer has at most maxListedItems leases or locks, maxLeaseKeys keys of a lease, and
	// maxListedLockClients holders of a lock and clients that wait for it.
	maxListedItems       = 1000
	maxLeaseKeys         = 10_000
	maxListedLockClients = 1000
	// Such an answer is cut at maxListedBytes. An element takes at most listedItemOverheadBytes besides
	// its names and values.
	maxListedBytes          = 4 << 20
	listedItemOverheadBytes = 64
	// maxGroupBytes is where the writes of one message are cut into several log entries. Larger
	// entries would delay the small ones behind them.
	maxGroupBytes = 256 << 10
)

// Times that a request may take.
const (
	// defaultTimeout is for requests without a deadline of their own.
	defaultTimeout = timing.ClientRequest
	// maxTimeout caps deadlines, so that nothing waits forever.
	maxTimeout = 60 * time.Second
)
