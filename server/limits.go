package server

import "github.com/kvd-io/kvd/proto/limits"

// Request limits.
const (
	// MaxKeyBytes is the maximum key size.
	MaxKeyBytes = limits.MaxKeyBytes
	// MaxValueBytes is the maximum value size.
	MaxValueBytes = limits.MaxValueBytes
	// MaxSpaceValueBytes is the maximum value size in an etcd keyspace, at feature level 1 and above.
	MaxSpaceValueBytes = limits.MaxSpaceValueBytes
	// MaxBatchOps is the maximum number of operations per Batch stream message.
	MaxBatchOps = limits.MaxBatchOps
	// MaxBatchBytes is the maximum total size of keys and values per Batch stream message. The last value in a response
	// may exceed it.
	MaxBatchBytes = limits.MaxBatchBytes
	// MaxDeleteRange is the maximum number of keys deleted by one DeleteRange request.
	MaxDeleteRange = limits.MaxDeleteRange
	// MaxTxnOps is the maximum number of operations in a transaction, across both branches. The same limit applies to its
	// compares.
	MaxTxnOps = limits.MaxTxnOps
	// MaxTxnRanges is the maximum number of ranges in a transaction's compares and operations. It bounds execution time:
	// deleted keys count toward no other limit, but must still be skipped in every range.
	MaxTxnRanges = limits.MaxTxnRanges
	// MaxTxnBytes is the maximum total size of keys and values in a transaction, and in its response.
	MaxTxnBytes = limits.MaxTxnBytes
	// MinLeaseTTL and MaxLeaseTTL bound the TTL of a lease.
	MinLeaseTTL = limits.MinLeaseTTL
	MaxLeaseTTL = limits.MaxLeaseTTL
	// MaxLockValueBytes is the maximum size of a lock's value, and MaxLockOwnerBytes of its holder's name.
	MaxLockValueBytes = limits.MaxLockValueBytes
	MaxLockOwnerBytes = limits.MaxLockOwnerBytes
	// MaxLockDelay is the maximum time that a lock can remain unavailable after its holder is lost.
	MaxLockDelay = limits.MaxLockDelay
	// MaxTxnFences is the maximum number of fences in a transaction.
	MaxTxnFences = limits.MaxTxnFences
	// MaxMessageBytes is the maximum gRPC message size. It accommodates any request within the limits above.
	MaxMessageBytes = limits.MaxMessageBytes
)
