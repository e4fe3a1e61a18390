package slot

import (
	"testing"

	"github.com/kvd-io/kvd/proto/level"
)

// TestRequiresOneShard: RequiresOneShard is true for keys of etcd's, Consul's and ZooKeeper's clients, from the feature
// level on that supports them.
func TestRequiresOneShard(t *testing.T) {
	for key, from := range map[string]uint32{
		"{etcd/a}k": level.Spaces, "{etcd}k": 0, "x{etcd/a}": 0, "{etcd0": 0, "": 0,
		"{consul/dc1}kx": level.Consul, "{consul}k": 0, "{consul0": 0,
		"{zookeeper/a}n/": level.ZooKeeper, "{zookeeper}n/": 0, "{zookeeper0": 0,
	} {
		for known := range uint32(level.Newest + 1) {
			if got := RequiresOneShard([]byte(key), known); got != (from != 0 && known >= from) {
				t.Errorf("%q at level %d: %t", key, known, got)
			}
		}
		if InEtcdKeyspace([]byte(key)) != (from == level.Spaces) {
			t.Errorf("%q belongs to a space: %t", key, InEtcdKeyspace([]byte(key)))
		}
	}

	for ends, from := range map[[2]string]uint32{
		{"", ""}: 0, {"a", "b"}: 0, {"{etcd/", "{etcd0"}: level.Spaces, {"{etcd/a}", ""}: level.Spaces,
		{"a", "{etcd/b"}: level.Spaces, {"a", "{etcd/"}: 0, {"a", "{etcd0"}: 0, {"{f", ""}: 0,
		{"a", "{consul/b"}: level.Consul, {"{consul/dc1}ka", "{consul/dc1}kb"}: level.Consul, {"a", "{consul0"}: 0,
		{"{f", "{zookeeper/b"}: level.ZooKeeper, {"{f", "{zookeeper0"}: 0,
	} {
		for known := range uint32(level.Newest + 1) {
			if got := RangeRequiresOneShard([]byte(ends[0]), []byte(ends[1]), known); got != (from != 0 && known >= from) {
				t.Errorf("the range from %q to %q at level %d: %t", ends[0], ends[1], known, got)
			}
		}
	}
}
