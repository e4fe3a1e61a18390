// Package limits defines the request limits that clients and nodes share.
//
// This package is not a stable API; see docs/internals/formats.md. Packages client and server export the same values.
package limits

import "time"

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
	// MaxShardReadKeys is the maximum number of keys in one shard read of such a message.
	MaxShardReadKeys = 256
	// MaxBatchBytes is the maximum total size of keys and values per Batch stream message. The last value in a response
	// may exceed it.
	MaxBatchBytes = 4 << 20
	// MaxDeleteRange is the maximum number of keys deleted by one DeleteRange request. The state machine enforces it, so a
	// change requires a feature level.
	MaxDeleteRange = 1000
	// MaxTxnOps is the maximum number of operations in a transaction, across both branches. The same limit applies to its
	// compares.
	MaxTxnOps = 10_000
	// MaxTxnRanges is the maximum number of ranges in a transaction's compares and operations. It bounds execution time:
	// deleted keys count toward no other limit, but must still be skipped in every range.
	MaxTxnRanges = 256
	// MaxTxnBytes is the maximum total size of keys and values in a transaction, and in its response.
	MaxTxnBytes = 8 << 20
	// MaxTxnKeys is the maximum number of keys in the ranges that a transaction deletes and compares. The state machine
	// enforces it, so a change requires a feature level.
	MaxTxnKeys = 10_000
	// MaxSpaceDeleteKeys replaces MaxTxnKeys for range deletes in an etcd keyspace, at feature level 7 and above.
	MaxSpaceDeleteKeys = 100_000
	// MaxSpaceDeleteKeyBytes is the maximum total size of those keys. It is below MaxTxnKeys*MaxKeyBytes, which the watches
	// and backups of earlier releases expect of a revision.
	MaxSpaceDeleteKeyBytes = 32 << 20
	// MinLeaseTTL and MaxLeaseTTL bound the TTL of a lease.
	MinLeaseTTL = time.Second
	MaxLeaseTTL = 10 * 365 * 24 * time.Hour
	// MaxGetManyKeys is the maximum number of keys in one GetMany.
	MaxGetManyKeys = 10_000
	// MaxLockValueBytes is the maximum size of a lock's value, and MaxLockOwnerBytes of its holder's name.
	MaxLockValueBytes = 64 << 10
	MaxLockOwnerBytes = 1 << 10
	// MaxLockDelay is the maximum time that a lock can remain unavailable after its holder is lost.
	MaxLockDelay = time.Hour
	// MaxQueueNameBytes is the maximum size of a name in requests to the Queue service. It leaves space for the longest key.
	MaxQueueNameBytes = MaxKeyBytes - 128
	// MaxDepthQueues is the maximum number of queues in one request for their depths.
	MaxDepthQueues = 1000
	// MaxWorkerBytes is the maximum size of the name of a queue's consumer.
	MaxWorkerBytes = 256
	// MaxInFlightLimit is the highest limit on a queue's messages in flight. Each take counts up to that many.
	MaxInFlightLimit = 1000
	// MaxTxnFences is the maximum number of fences in a transaction.
	MaxTxnFences = 256
	// MaxMessageBytes is the maximum gRPC message size. It accommodates any request within the limits above.
	MaxMessageBytes = 16 << 20
)

// FirstIssuedSeq is the first of the sequence numbers that are reserved for issued idempotency keys; see kvdpb.Attempt.
const FirstIssuedSeq = 1 << 63
