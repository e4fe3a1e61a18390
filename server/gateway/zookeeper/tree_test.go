package zookeeper

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// describe returns the znodes of a tree with the fields about their children, and its totals.
func (t *tree) describe() string {
	text := fmt.Sprintln(t.memoryBytes, t.dataBytes, t.ephemeralCount, slices.Sorted(maps.Keys(t.missingParents)))
	for _, path := range slices.Sorted(maps.Keys(t.nodes)) {
		n := t.nodes[path]
		text += fmt.Sprintln(path, slices.Sorted(maps.Keys(n.children)), n.childCount, n.nameBytes, n.childrenCreated, n.childrenRevision)
	}
	return text
}

// TestKeysInAnyOrder: in whatever order an import puts and deletes keys, the tree equals one that is loaded afterwards.
func TestKeysInAnyOrder(t *testing.T) {
	s := &Server{prefix: "{zookeeper/default}"}
	paths := []string{"/a", "/a/b", "/a/b/c", "/a/d", "/e"}
	for seed := range uint64(50) {
		r := rand.New(rand.NewPCG(seed, 0))
		followed, stored := newTree(s), map[string]*client.Event{}
		for revision := uint64(1); revision <= 40; revision++ {
			path, n := paths[r.IntN(len(paths))], &znode{acl: openACL, czxid: 1 << 40, childrenCreated: int32(revision)}
			e := &client.Event{KV: client.KeyValue{Key: s.prefix + nodeKey(path), Value: encodeNode(n), ModRevision: revision}}
			if r.IntN(2) == 0 {
				e.KV.Key, e.KV.Value = s.prefix+childrenKey(path), encodeChildren(n)
			}
			e.Deleted = stored[e.KV.Key] != nil && r.IntN(2) == 0
			stored[e.KV.Key] = e
			if e.Deleted {
				delete(stored, e.KV.Key)
			}
			followed.apply(client.Update{Events: []*client.Event{e}, Revision: revision})

			loaded := newTree(s)
			for _, key := range slices.Sorted(maps.Keys(stored)) {
				loaded.apply(client.Update{Events: []*client.Event{stored[key]}, Initial: true})
			}
			if got, want := followed.describe(), loaded.describe(); got != want {
				t.Fatalf("seed %d, revision %d: got\n%swant\n%s", seed, revision, got, want)
			}
		}
	}
}

// TestImportKeepsContainers: before the first client arrives, no node deletes a container whose children are still to be
// imported.
func TestImportKeepsContainers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		kv := g.cluster.Connect("import", client.Config{})
		put := func(key string, value []byte) {
			if _, err := kv.Put(t.Context(), g.servers["n1"].prefix+key, value, client.AllowReserved()); err != nil {
				t.Fatal(err)
			}
		}

		container := &znode{acl: openACL, owner: containerOwner, childrenCreated: 1}
		put(nodeKey("/locks"), encodeNode(container))
		put(childrenKey("/locks"), encodeChildren(container))
		time.Sleep(2 * expiryInterval)
		put(nodeKey("/locks/a"), encodeNode(&znode{acl: openACL}))
		time.Sleep(time.Second)

		code, d := g.dial("n1", nil).call(opGetChildren, encodePath("/locks", false))
		if got := decodeList(&d, d.string); !slices.Equal(got, []string{"a"}) {
			t.Errorf("got code %d and the children %q, want a", code, got)
		}
	})
}
