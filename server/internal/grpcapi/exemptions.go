package grpcapi

import (
	"github.com/kvd-io/kvd/proto/keykind"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file says which kinds of reserved keys may be written despite a full quota (quotagrowth.go) or a full disk (fulldisk.go).

// isExemptFromQuota reports whether a put writes a small coordination key. Without these, a full prefix could not be emptied,
// and no health check could pass.
func isExemptFromQuota(put *logpb.Put) bool {
	if len(put.Value) > maxLeasedValueBytes {
		return false
	}

	switch keykind.Of(put.Key, put.Lease) {
	case keykind.EtcdCompaction:
		return true
	case keykind.ZooKeeperSession:
		return put.Lease != 0
	case keykind.LockWaiter, keykind.ConsulAlive:
		return put.Lease != 0 && len(put.Value) == 0
	case keykind.QueueTimer:
		return controlsDelivery(put)
	}
	return false
}

// updatesState reports whether a put updates existing state, such as the current leader or the health of a service.
func updatesState(put *logpb.Put, old *kvdpb.KeyValue) bool {
	if keykind.Of(put.Key, put.Lease) == keykind.ConsulCatalog {
		return len(put.Value) <= maxCatalogValueBytes
	}
	staysLeased := put.Lease != 0 || put.Ttl != nil || put.Add != nil || put.KeepTtl
	return old.Lease != 0 && staysLeased && len(put.Value) <= maxLeasedValueBytes
}

// isCleanupRecord reports whether a put writes a small record without which clients cannot free space or end ownership.
func isCleanupRecord(put *logpb.Put) bool {
	kind := keykind.Of(put.Key, put.Lease)
	switch {
	case kind == keykind.DeadLetterReason:
		failure := queue.DecodeFailure(put.Value)
		return len(failure.Reason) <= maxSmallValueBytes && len(failure.Worker) <= limits.MaxWorkerBytes
	case kind == keykind.QueueTimer:
		return controlsDelivery(put)
	case len(put.Value) > maxRecordValueBytes:
		return false
	}

	switch kind {
	case keykind.EtcdCompaction:
		return true
	case keykind.ZooKeeperSession, keykind.ConsulLockDelay:
		return put.Lease != 0
	}
	return false
}

// growthAllowedByDeleting returns how many bytes a write may add on a full disk if it deletes this key.
func growthAllowedByDeleting(kv *kvdpb.KeyValue) int {
	switch kind := keykind.Of(kv.Key, kv.Lease); {
	case kind.InQueue(): // a message moves to a longer key when a consumer takes it
		return takenMessageExtraBytes
	case kind == keykind.ConsulHolder: // releasing the lock also sets a value
		return maxSmallValueBytes
	}
	return 0
}

// controlsDelivery reports whether a put among the timers of a queue starts one, or pauses the queue. Consumers need timers to take
// or renew a message, and to back off from a failing one.
func controlsDelivery(put *logpb.Put) bool {
	if put.Lease != 0 || put.Ttl != nil {
		return len(put.Value) <= limits.MaxWorkerBytes
	}
	prefix, _, _, _ := queue.Split(string(put.Key))
	return string(put.Key) == prefix.PauseKey() && len(put.Value) == 0
}
