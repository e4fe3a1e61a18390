package etcd

import (
	"unsafe"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// DefaultKeyspace is the name of the keyspace that exists in every cluster.
const DefaultKeyspace = kvdpb.DefaultSpace

// Keyspace is a keyspace of the etcd API. A client's key is stored with the prefix tag + keyPrefix. Records of the keyspace
// itself have other prefixes: see kvdpb.SpaceCompactedKey.
type Keyspace struct {
	Name string
	tag  string
}

const (
	keyPrefix     = kvdpb.SpaceKeyPrefix
	keysEndPrefix = kvdpb.SpaceKeyEnd
)

// storedKey returns the stored form of a client's key.
func (s Keyspace) storedKey(key []byte) string { return s.tag + keyPrefix + string(key) }

// compactedKey returns the key of the record with the keyspace's compacted revision, in decimal. Clients cannot read
// older revisions, even if the shard still has them.
func (s Keyspace) compactedKey() string { return s.tag + kvdpb.SpaceCompactedKey }

// keysEnd returns the end of the range with all clients' keys.
func (s Keyspace) keysEnd() string { return s.tag + keysEndPrefix }

// storedInterval converts an etcd key or range to the stored range [from, to). In the etcd API, end is exclusive, an empty
// end selects a single key, and a single zero byte means the end of the keyspace.
func (s Keyspace) storedInterval(key, end []byte) (from, to string) {
	from = s.storedKey(key)
	switch {
	case len(end) == 0:
		return from, from + "\x00"
	case len(end) == 1 && end[0] == 0:
		return from, s.keysEnd()
	default:
		return from, s.storedKey(end)
	}
}

// clientKey returns the client's form of a stored key. It shares the memory of the string, and must not be modified.
func (s Keyspace) clientKey(stored string) []byte {
	key := stored[len(s.tag)+len(keyPrefix):]
	return unsafe.Slice(unsafe.StringData(key), len(key))
}
