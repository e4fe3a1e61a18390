package backup

import (
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// gatewayState protects the gateways' own records while a prefix is restored in key order.
type gatewayState struct {
	prefix      string
	lastDeleted string
	// parentCounter is the sequence counter that restored znodes require of a parent outside the prefix, if any.
	parentCounter client.KeyValue
}

// mustKeep reports whether a key describes the live cluster, and must not go back in time. want or have may be nil.
func (g *gatewayState) mustKeep(key string, want, have *client.KeyValue) bool {
	// The records of a znode or Consul key directly follow it, after a zero byte.
	owner, _, _ := strings.Cut(key, "\x00")
	deletedOwner, _, _ := strings.Cut(g.lastDeleted, "\x00")
	switch {
	case internalkeys.IsMirrorCursor(key), kvdpb.IsKeyspaceRecord([]byte(key)):
		return true
	case have == nil, owner == deletedOwner && want == nil:
		return false
	case internalkeys.IsCounter(key):
		return want == nil || internalkeys.Counter(want.Value) <= internalkeys.Counter(have.Value)
	}
	return have.Lease != 0 && strings.HasPrefix(key, kvdpb.ConsulKeyPrefix) // sessions, lock holders and heartbeats
}

// noteRestored updates parentCounter for a key of the backup.
func (g *gatewayState) noteRestored(key string) {
	counter, ok := internalkeys.ParentCounter(key)
	if ok && !strings.HasPrefix(counter.Key, g.prefix) && internalkeys.Counter(counter.Value) > internalkeys.Counter(g.parentCounter.Value) {
		g.parentCounter = counter
	}
}
