package kvdpb

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/proto/slot"
)

// DefaultSpace is the name of the etcd keyspace that exists in every cluster.
const DefaultSpace = "default"

// spaceSlotLimit is the exclusive upper bound on a keyspace's slot. The top 14 bits of a lease ID are its slot, and etcd
// clients support only positive IDs.
const spaceSlotLimit = slot.Count / 2

// maxSpaceTags is how many tags are tried for a keyspace. Even if a shard has only a thousandth of all slots, one of
// the tags will fit.
const maxSpaceTags = 100_000

// NewSpace returns a keyspace with the first of the tags {etcd/NAME}, {etcd/NAME/1}, ... whose slot fits, or nil if none
// does. All nodes and releases must compute the same result.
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

// A keyspace stores its clients' keys in the range [tag+SpaceKeyPrefix, tag+SpaceKeyEnd).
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
	if !ok || !strings.HasPrefix(tag, "{etcd/") {
		return false
	}
	return name == SpaceCompactedKey || strings.HasPrefix(name, SpaceLeasePrefix)
}

// AllSpaces returns the keyspaces of a map, the default one first.
func AllSpaces(m *ClusterMap) []*Space {
	anySlot := func(uint16) bool { return true }
	return append([]*Space{NewSpace(DefaultSpace, anySlot)}, m.GetSpaces()...)
}
