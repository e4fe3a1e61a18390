package backup

import (
	"bytes"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul"
)

// gatewayState protects the gateways' own records while a prefix is restored in key order.
type gatewayState struct {
	prefix      string
	lastDeleted string
	// consulKey is the most recent Consul key, which sorts before its metadata.
	consulKey mirror.Pair
	// parentCounter is the sequence counter that restored znodes require of a parent outside the prefix, if any.
	parentCounter client.KeyValue
}

// adjust changes what a pair wants, as the gateways require. It returns false if the key must be left alone.
func (g *gatewayState) adjust(f *prefixFlags, pair *mirror.Pair) bool {
	pair.Want = g.matchFlags(f, *pair)
	if pair.Want == nil && pair.Have == nil {
		return false
	}
	if pair.Want != nil {
		g.noteRestored(pair.Key)
	}
	if pair.Want != nil || f.withDeletes {
		pair.Want = g.keepLockIndex(pair.Want, pair.Have)
	}
	return !g.mustKeep(pair.Key, pair.Want, pair.Have)
}

// mustKeep reports whether a key holds live cluster state that must not be rolled back. want or have may be nil.
func (g *gatewayState) mustKeep(key string, want, have *client.KeyValue) bool {
	switch {
	case internalkeys.IsMirrorCursor(key), kvdpb.IsKeyspaceRecord([]byte(key)):
		return true
	case have != nil && have.Lease != 0 && g.lockDelayApplies(key):
		return true
	case have == nil, g.ownerWasDeleted(key) && want == nil:
		return false
	case internalkeys.IsCounter(key):
		return want == nil || internalkeys.Counter(want.Value) <= internalkeys.Counter(have.Value)
	}
	return have.Lease != 0 && strings.HasPrefix(key, kvdpb.ConsulKeyPrefix) // sessions, lock holders and heartbeats
}

// isConsulKV reports whether a key stores the value, metadata or lock of a Consul key.
func isConsulKV(key string) bool {
	owner, _, _ := strings.Cut(key, "\x00")
	return consul.HasFlags(owner)
}

// ownerWasDeleted reports whether a record belongs to the znode or Consul key that was just deleted. A record's key is its
// owner's key, a zero byte and a suffix.
func (g *gatewayState) ownerWasDeleted(key string) bool {
	owner, _, _ := strings.Cut(key, "\x00")
	deletedOwner, _, _ := strings.Cut(g.lastDeleted, "\x00")
	return owner == deletedOwner
}

// lockDelayApplies reports whether a key is a Consul lock delay that stays in effect. As in the gateway, a delay is deleted
// only together with the lock's holder.
func (g *gatewayState) lockDelayApplies(key string) bool {
	owner, isDelay := strings.CutSuffix(key, kvdpb.ConsulLockDelaySuffix)
	return isDelay && consul.HasFlags(owner) && g.lastDeleted != owner+kvdpb.ConsulHolderSuffix
}

// matchFlags returns what to restore instead of pair.Want, so that the flags of a Consul key are rolled back only together
// with its value. A key without flags may have no metadata, so missing metadata is not a deleted or newer key.
func (g *gatewayState) matchFlags(f *prefixFlags, pair mirror.Pair) *client.KeyValue {
	if consul.HasFlags(pair.Key) {
		g.consulKey = pair
	}
	owner := g.consulKey
	isOwnMetadata := consul.IsMetadata(pair.Key) && strings.HasPrefix(pair.Key, owner.Key+"\x00")
	if !isOwnMetadata || owner.Want == nil || owner.Have == nil {
		return pair.Want
	}

	valueRestored := !f.onlyMissing && (owner.Want.Lease == 0 || f.withLeased)
	// An equal value may come from an interrupted restore, which has yet to write the flags.
	valueKept := f.onlyMissing && !bytes.Equal(owner.Want.Value, owner.Have.Value)
	switch {
	case valueRestored && pair.Want == nil && !f.withDeletes:
		return &client.KeyValue{Key: pair.Key, Value: []byte("{}")}
	case valueKept && pair.Have == nil:
		lockState := consul.MergeMetadata(nil /* restored */, pair.Want.Value)
		if lockState == nil {
			return nil
		}
		return &client.KeyValue{Key: pair.Key, Value: lockState, Lease: pair.Want.Lease}
	}
	return pair.Want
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
