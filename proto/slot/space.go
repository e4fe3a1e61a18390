package slot

import (
	"bytes"

	"github.com/kvd-io/kvd/proto/level"
)

// tagRange describes the keys of another API by their tags: all of them come at or after start, and before end.
type tagRange struct{ start, end []byte }

var (
	// Keys of spaces, the keyspaces of etcd's API, begin with the tag of their space: {etcd/NAME}.
	etcdTags = tagRange{[]byte("{etcd/"), []byte("{etcd0")}
	// Keys of Consul's API begin with the tag of their datacenter: {consul/NAME}.
	consulTags = tagRange{[]byte("{consul/"), []byte("{consul0")}
	// Keys of ZooKeeper's clients begin with the tag of their tree: {zookeeper/NAME}.
	zooKeeperTags = tagRange{[]byte("{zookeeper/"), []byte("{zookeeper0")}
)

func (t tagRange) has(key []byte) bool { return bytes.HasPrefix(key, t.start) }

// isCutBy reports whether a range begins or ends among these keys. A range around all of them does not.
func (t tagRange) isCutBy(start, end []byte) bool {
	return t.has(start) || (bytes.Compare(end, t.start) > 0 && bytes.Compare(end, t.end) < 0)
}

// InEtcdKeyspace reports whether a key belongs to a space.
func InEtcdKeyspace(key []byte) bool { return etcdTags.has(key) }

// RequiresOneShard reports whether cross-shard transactions must not write a key, in a cluster with feature level
// `known`. The reason is that clients of another API use the key's revisions as positions in a log, and such
// transactions may write below the latest revision.
func RequiresOneShard(key []byte, known uint32) bool {
	return (known >= level.Spaces && etcdTags.has(key)) || (known >= level.Consul && consulTags.has(key)) || (known >= level.ZooKeeper && zooKeeperTags.has(key))
}

// RangeRequiresOneShard is RequiresOneShard for the deletion of a range. It reports whether the range begins or ends
// among such keys, so a single range that covers all of them can still be deleted.
func RangeRequiresOneShard(start, end []byte, known uint32) bool {
	return (known >= level.Spaces && etcdTags.isCutBy(start, end)) || (known >= level.Consul && consulTags.isCutBy(start, end)) ||
		(known >= level.ZooKeeper && zooKeeperTags.isCutBy(start, end))
}

// OtherAPIRanges returns where the keys of each other API begin and end, in byte order.
func OtherAPIRanges() [][2]string {
	var ranges [][2]string
	for _, t := range []tagRange{consulTags, etcdTags, zooKeeperTags} {
		ranges = append(ranges, [2]string{string(t.start), string(t.end)})
	}
	return ranges
}
