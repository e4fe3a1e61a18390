package kvdpb

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/proto/slot"
)

// DefaultSpace is the name of the keyspace of etcd's API that every cluster has.
const DefaultSpace = "default"

// spaceSlotLimit limits the slots of keyspaces, which must be lower. The top 14 bits of a lease's id are its slot, and
// etcd's clients support only positive ids.
const spaceSlotLimit = slot.Count / 2

// maxSpaceTags is how many tags are tried for a keyspace. Even if a shard has only a thousandth of all slots, one of
// the tags will fit.
const maxSpaceTags = 100_000

// NewSpace returns a keyspace with the first of the tags {etcd/NAME}, {etcd/NAME/1}, ... whose slot fits; nil: none
// does. All nodes and releases compute the same.
func NewSpace(name string, fits func(slot uint16) bool) *Space {
	tag := fmt.Sprintf("{etcd/%s}", name)
	for n := 1; n <= maxSpaceTags; n++ {
		if tagSlot := slot.Of([]byte(tag)); tagSlot < spaceSlotLimit && fits(tagSlot) {
			return &Space{Name: name, Tag: tag}
		}
		tag = fmt.Sprintf("{etcd/%s/%d}", name, n)
	}
	return nil
}

// The keys of a keyspace's clients begin with its tag and SpaceKeyPrefix, and all come before the tag and SpaceKeyEnd.
const (
	SpaceKeyPrefix = "k"
	SpaceKeyEnd    = "l"
)

// A keyspace also has records of its own. Their keys begin with its tag and an "a", so they never collide with keys of
// clients.
const (
	SpaceCompactedKey = "afloor"  // the revision that it was compacted to
	SpaceLeasePrefix  = "alease/" // prefix of the records of leases whose ids clients have chosen
)

// IsKeyspaceRecord reports whether a key belongs to a keyspace's own record. Such records reveal nothing about the
// clients' data. Every user of the keyspace needs them, whatever keys the user has access to.
func IsKeyspaceRecord(key []byte) bool {
	tag, name, ok := strings.Cut(string(key), "}")
	return ok && strings.HasPrefix(tag, "{etcd/") && (name == SpaceCompactedKey || strings.HasPrefix(name, SpaceLeasePrefix))
}

// AllSpaces returns the keyspaces of a map, the default one first.
func AllSpaces(m *ClusterMap) []*Space {
	return append([]*Space{NewSpace(DefaultSpace, func(uint16) bool { return true })}, m.GetSpaces()...)
}
