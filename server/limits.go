package server

import (
	"time"

	"github.com/kvd-io/kvd/internal/timing"
)

// Limits of requests.
const (
	// MaxKeyBytes is the longest key.
	MaxKeyBytes = 4 << 10
	// MaxValueBytes is the longest value.
	MaxValueBytes = 1 << 20
	// MaxSpaceValueBytes is the longest value of a key that belongs to a keyspace of etcd's API, once the cluster has
	// feature level 1.
	MaxSpaceValueBytes = 2 << 20
	// MaxBatchOps is the most operations in one message of a Batch stream.
	MaxBatchOps = 4096
	// MaxBatchBytes is the most bytes of keys and values in one message of a Batch stream. The last value in the answer
	// may exceed this limit.
	MaxBatchBytes = 4 << 20
	// MaxDeleteRange is the most keys that one DeleteRange deletes.
	MaxDeleteRange = 1000
	// MaxTxnOps is the most operations of a transaction, in both branches together, and
	// the most compares.
	MaxTxnOps = 10_000
	// MaxTxnRanges is the most ranges in these compares and operations. Without this limit, a transaction could take long:
	// the deleted keys in its ranges count towards no limit, but have to be skipped.
	MaxTxnRanges = 256
	// MaxTxnBytes is the most bytes of keys and values in a transaction, and in its
	// answer.
	MaxTxnBytes = 8 << 20
	// MinLeaseTTL and MaxLeaseTTL bound the TTL of a lease.
	MinLeaseTTL = time.Second
	MaxLeaseTTL = 10 * 365 * 24 * time.Hour
	// MaxLockValueBytes is the longest value that a holder gives to a lock, and
	// MaxLockOwnerBytes the longest name of a holder.
	MaxLockValueBytes = 64 << 10
	MaxLockOwnerBytes = 1 << 10
	// MaxLockDelay is the longest time for which nobody can acquire a lock after its holder was lost.
	MaxLockDelay = time.Hour
	// MaxTxnFences is the most fences of a transaction.
	MaxTxnFences = 256
	// MaxMessageBytes is the longest gRPC message. It has room for everything that the limits above allow.
	MaxMessageBytes = 16 << 20
)

// Limits of what a node works on at a time.
const (
	// maxInFlightMessages is how many messages of one Batch stream are in flight at a time. The node does not read the next
	// one until the answer to one of them was sent. A client sends up to 16 messages with transactions to each shard without
	// waiting. If their shards wait for a slow disk, reads must still get through.
	maxInFlightMessages = 384
	// overloadRetryDelay is the backoff that the error "overloaded" suggests to the client.
	overloadRetryDelay = 50 * time.Millisecond
	// diskFullRetryDelay is the pause that the error for a full disk suggests.
	diskFullRetryDelay = time.Second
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
