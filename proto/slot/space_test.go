package slot

import "testing"

// TestRequiresOneShard: RequiresOneShard is true for the keys of etcd, Consul and ZooKeeper clients.
func TestRequiresOneShard(t *testing.T) {
	for key, want := range map[string]bool{
		"{etcd/a}k": true, "{etcd}k": false, "x{etcd/a}": false, "{etcd0": false, "": false,
		"{consul/dc1}kx": true, "{consul}k": false, "{consul0": false,
		"{zookeeper/a}n/": true, "{zookeeper}n/": false, "{zookeeper0": false,
	} {
		if got := RequiresOneShard([]byte(key)); got != want {
			t.Errorf("%q: got %t, want %t", key, got, want)
		}
		if InEtcdKeyspace([]byte(key)) != (key == "{etcd/a}k") {
			t.Errorf("%q belongs to a keyspace: %t", key, InEtcdKeyspace([]byte(key)))
		}
	}

	for ends, want := range map[[2]string]bool{
		{"", ""}: false, {"a", "b"}: false, {"{etcd/", "{etcd0"}: true, {"{etcd/a}", ""}: true,
		{"a", "{etcd/b"}: true, {"a", "{etcd/"}: false, {"a", "{etcd0"}: false, {"{f", ""}: false,
		{"a", "{consul/b"}: true, {"{consul/dc1}ka", "{consul/dc1}kb"}: true, {"a", "{consul0"}: false,
		{"{f", "{zookeeper/b"}: true, {"{f", "{zookeeper0"}: false,
	} {
		if got := RangeRequiresOneShard([]byte(ends[0]), []byte(ends[1])); got != want {
			t.Errorf("the range from %q to %q: got %t, want %t", ends[0], ends[1], got, want)
		}
	}
}
