package zookeeper

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// dataEvents returns an event for each character of paths.
func dataEvents(paths string) (events []pathEvent) {
	for i, name := range paths {
		events = append(events, pathEvent{path: "/" + string(name), event: eventDataChanged, position: int64(i)})
	}
	return events
}

// TestOrderFormat: the order record is a permanent format.
func TestOrderFormat(t *testing.T) {
	tree := newTree(&Server{cfg: Config{Node: fakeNode{}}, maxTreeBytes: 1 << 20})
	var writes []*writeRequest
	for _, e := range dataEvents("bcab") {
		tree.nodes[e.path] = &znode{acl: openACL}
		writes = append(writes, newSetWrite(e.path, ""))
	}
	const want = "\x03\x01\x02\x00\x01"
	if _, o, _ := tree.prepareBatch(writes); string(o.order) != want {
		t.Errorf("got %q, want %q", o.order, want)
	}
}

// FuzzOrder: an order record restores the order that it was made from. No other record loses an event or reorders a path's
// events.
func FuzzOrder(f *testing.F) {
	for _, record := range []string{"", "\x03", "\x03\x02\x02\x02", "\x03\x00\x09", "\x03\xff", "\x02\x01"} {
		f.Add("bcab", []byte(record))
	}
	byPath := func(events []pathEvent) (grouped []pathEvent) {
		for _, path := range sortedPaths(events) {
			grouped = append(grouped, slices.DeleteFunc(slices.Clone(events), func(e pathEvent) bool { return e.path != path })...)
		}
		return grouped
	}

	f.Fuzz(func(t *testing.T, paths string, record []byte) {
		events := dataEvents(paths + "a")
		grouped := byPath(events)
		if got := applyOrder(grouped, encodeOrder(events)); !reflect.DeepEqual(got, events) {
			t.Errorf("with its own record: got %v, want %v", got, events)
		}
		if got := byPath(applyOrder(grouped, record)); !reflect.DeepEqual(got, grouped) {
			t.Errorf("with the record %x: got %v, want %v", record, got, grouped)
		}
	})
}

// TestOrderWithoutSpace: on full disks and under a full quota, pipelined deletes and shrinking writes succeed without delay, and
// their events keep their order.
func TestOrderWithoutSpace(t *testing.T) {
	for name, fill := range map[string]func(g *simGateways){
		"disk": func(g *simGateways) { g.cluster.Disk("n1").SetSpace(600<<20, 10<<30) },
		"quota": func(g *simGateways) {
			quota := client.QuotaChange{Prefix: g.servers["n1"].prefix, Keys: new(uint64(1)), Bytes: new(uint64(1))}
			if _, err := g.cluster.Connect("admin", client.Config{}).Admin().SetQuota(g.t.Context(), quota); err != nil {
				g.t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
				defer g.close()
				c := g.dial("n1", &testClient{timeout: 40_000})
				for _, path := range []string{"/a", "/b", "/c", "/d"} {
					c.mustExecute(newCreateWrite(path, "123", 0))
				}

				fill(g)
				time.Sleep(15 * time.Second)
				if code, _ := c.execute(newCreateWrite("/new", "", 0)); code != codeQuotaExceeded {
					t.Fatalf("create: got code %d, want %d", code, codeQuotaExceeded)
				}

				c.watchSubtree("/")
				began := time.Now()
				c.pipeline(asRequests(newSetWrite("/d", "12"), newSetWrite("/a", "12"), newSetWrite("/b", "12"), newSetWrite("/a", "1")))
				c.pipeline(asRequests(newDeleteWrite("/d"), newDeleteWrite("/b"), newDeleteWrite("/a"), newDeleteWrite("/c")))
				want := []string{"3 /d", "3 /a", "3 /b", "3 /a", "2 /d", "2 /b", "2 /a", "2 /c"}
				if got := c.takeEvents(); !slices.Equal(got, want) {
					t.Errorf("got the events %q, want %q", got, want)
				}
				if took := time.Since(began); took > time.Second {
					t.Errorf("the writes took %v, want at most 1s", took)
				}
			})
		})
	}
}

// checkOrderNeedsNoGrant checks that a client with permissions only for a subtree gets its events in order.
func checkOrderNeedsNoGrant(c *testClient, root string) {
	c.t.Helper()
	var writes []*writeRequest
	var want []string
	for _, name := range "bdac" {
		path := fmt.Sprintf("%s/%c", root, name)
		c.mustExecute(newCreateWrite(path, "", 0))
		c.call(opExists, encodePath(path, true))
		writes, want = append(writes, newDeleteWrite(path)), append(want, "2 "+path)
	}
	c.pipeline(asRequests(writes...))
	if got := c.takeEvents(); !slices.Equal(got, want) {
		c.t.Errorf("got the events %q, want %q", got, want)
	}
}
