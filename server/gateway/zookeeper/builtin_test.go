package zookeeper

import (
	"github.com/kvd-io/kvd/client"
	"slices"
	"testing"
)

// TestBuiltInZnodes: the built-in znodes have empty data instead of null. /zookeeper/config stays empty and read-only,
// also in a tree whose stored data has a client's write to it.
func TestBuiltInZnodes(t *testing.T) {
	g := startGateways(t, "", nil)
	c, kv := g.dial(0, nil), g.newKvdClient()
	check := func(stage string) {
		c.call(opSync, func(e *encoder) { e.string("/") })
		for _, path := range builtInNodes {
			_, d := c.call(opGetData, encodePath(path, false))
			if length := d.int32(); length != 0 || d.failed {
				t.Errorf("%s: the data of %s has length %d, want 0", stage, path, length)
			}
		}

		_, d := c.call(opGetACL, func(e *encoder) { e.string(configPath) })
		if got, want := d.acl(), []aclEntry{{permRead, "world", "anyone"}}; !slices.Equal(got, want) {
			t.Errorf("%s: the ACL is %v, want %v", stage, got, want)
		}
		for _, w := range []*writeRequest{
			newSetWrite(configPath, "server.1=a:1:2;3"), newCreateWrite(configPath+"/child", "", 0),
			{op: opSetACL, path: configPath, acl: openACL, version: -1},
		} {
			if code, _ := c.execute(w); code != codeNoAuth {
				t.Errorf("%s: operation %d on %s: code %d, want %d", stage, w.op, w.path, code, codeNoAuth)
			}
		}
	}

	check("in a new tree")
	key := g.servers[0].prefix + nodeKey(configPath)
	if _, err := kv.Put(t.Context(), key, encodeNode(&znode{acl: openACL, data: []byte("server.1=a:1:2;3"), version: 1}), client.AllowReserved()); err != nil {
		t.Fatal(err)
	}
	check("with a record")
	if _, err := kv.Delete(t.Context(), key); err != nil {
		t.Fatal(err)
	}
	check("after the record is deleted")
}
