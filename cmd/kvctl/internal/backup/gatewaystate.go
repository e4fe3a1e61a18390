package backup

import (
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

// gatewayState protects the gateways' own records while a prefix is restored in key order.
type gatewayState struct {
	prefix      string
	lastDeleted string
	// parentCounter is the sequence counter that restored znodes require of a parent outside the prefix, if any.
	parentCounter client.KeyValue
}

// mustKeep reports whether a key holds live cluster state that must not be rolled back. want or have may be nil.
func (g *gatewayState) mustKeep(key string, want, have *client.KeyValue) bool {
	switch {
	case internalkeys.IsMirrorCursor(key), kvdpb.IsKeyspaceRecord([]byte(key)):
		return true
	case have == nil, g.ownerWasDeleted(key) && want == nil:
		return false
	case internalkeys.IsCounter(key):
		return want == nil || internalkeys.Counter(want.Value) <= internalkeys.Counter(have.Value)
	}
	return have.Lease != 0 && strings.HasPrefix(key, kvdpb.ConsulKeyPrefix) // sessions, lock holders and heartbeats
}

// ownerWasDeleted reports whether a record belongs to the znode or Consul key that was just deleted. A record's key is its
// owner's key, a zero byte and a suffix.
func (g *gatewayState) ownerWasDeleted(key string) bool {
	owner, _, _ := strings.Cut(key, "\x00")
	deletedOwner, _, _ := strings.Cut(g.lastDeleted, "\x00")
	return owner == deletedOwner
}

// keepLockIndex returns what to restore instead of want, so that the lock index of a Consul key does not decrease.
func (g *gatewayState) keepLockIndex(want, have *client.KeyValue) *client.KeyValue {
	if have == nil || !consul.IsMetadata(have.Key) {
		return want
	}
	if want == nil && g.ownerWasDeleted(have.Key) {
		return nil
	}

	merged := client.KeyValue{Key: have.Key}
	if want != nil {
		merged = *want
	}
	merged.Value = consul.MergeMetadata(merged.Value, have.Value)
	if merged.Value == nil {
		return want
	}
	return &merged
}

// noteRestored updates parentCounter for a key of the backup.
func (g *gatewayState) noteRestored(key string) {
	counter, ok := internalkeys.ParentCounter(key)
	outsidePrefix := ok && !strings.HasPrefix(counter.Key, g.prefix)
	if outsidePrefix && internalkeys.Counter(counter.Value) > internalkeys.Counter(g.parentCounter.Value) {
		g.parentCounter = counter
	}
}
