package server

import "github.com/kvd-io/kvd/server/internal/grpcapi"

// Request limits.
const (
	// MaxKeyBytes is the maximum key size.
	MaxKeyBytes = grpcapi.MaxKeyBytes
	// MaxValueBytes is the maximum value size.
	MaxValueBytes = grpcapi.MaxValueBytes
	// MaxSpaceValueBytes is the maximum value size in an etcd keyspace, at feature level 1 and above.
	MaxSpaceValueBytes = grpcapi.MaxSpaceValueBytes
	// MaxBatchOps is the maximum number of operations per Batch stream message.
	MaxBatchOps = grpcapi.MaxBatchOps
	// MaxBatchBytes is the maximum total size of keys and values per Batch stream message. The last value in a response
	// may exceed it.
	MaxBatchBytes = grpcapi.MaxBatchBytes
	// MaxDeleteRange is the maximum number of keys deleted by one DeleteRange request.
	MaxDeleteRange = grpcapi.MaxDeleteRange
	// MaxTxnOps is the maximum number of operations in a transaction, across both branches. The same limit applies to its
	// compares.
	MaxTxnOps = grpcapi.MaxTxnOps
	// MaxTxnRanges is the maximum number of ranges in a transaction's compares and operations. It bounds execution time:
	// deleted keys count toward no other limit, but must still be skipped in every range.
	MaxTxnRanges = grpcapi.MaxTxnRanges
	// MaxTxnBytes is the maximum total size of keys and values in a transaction, and in its response.
	MaxTxnBytes = grpcapi.MaxTxnBytes
	// MinLeaseTTL and MaxLeaseTTL bound the TTL of a lease.
	MinLeaseTTL = grpcapi.MinLeaseTTL
	MaxLeaseTTL = grpcapi.MaxLeaseTTL
	// MaxLockValueBytes is the maximum size of a lock's value, and MaxLockOwnerBytes of its holder's name.
	MaxLockValueBytes = grpcapi.MaxLockValueBytes
	MaxLockOwnerBytes = grpcapi.MaxLockOwnerBytes
	// MaxLockDelay is the maximum time that a lock can remain unavailable after its holder is lost.
	MaxLockDelay = grpcapi.MaxLockDelay
	// MaxTxnFences is the maximum number of fences in a transaction.
	MaxTxnFences = grpcapi.MaxTxnFences
	// MaxMessageBytes is the maximum gRPC message size. It accommodates any request within the limits above.
	MaxMessageBytes = grpcapi.MaxMessageBytes
)
