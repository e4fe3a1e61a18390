package zookeeper

import (
	"fmt"
	"slices"
	"testing"
)

func newCountersWrite(path, counters string, acl []aclEntry) *writeRequest {
	return &writeRequest{op: opSetACL, path: path, version: -1, acl: append(slices.Clone(acl), aclEntry{scheme: countersScheme, id: counters})}
}

// counters returns the counters of a znode as all nodes have them, in the format of countersScheme.
func (c *testClient) counters(path string) string {
	c.t.Helper()
	if code, _ := c.call(opSync, func(e *encoder) { e.string(path) }); code != 0 {
		c.t.Fatalf("sync: code %d", code)
	}
	code, d := c.call(opExists, encodePath(path, false))
	if code != 0 {
		c.t.Fatalf("exists %s: code %d", path, code)
	}

	d.bytes(4 * 8) // zxids and times
	version := d.int32()
	cversion := d.int32()
	aclVersion := d.int32()
	d.bytes(8 + 4) // owner and data length
	return fmt.Sprintf("%d,%d,%d", uint32(version), uint32(aclVersion), uint32(cversion+d.int32())/2)
}

// One setACL sets the counters of a znode on all nodes, without a watch event. Only the ACL version can decrease.
func TestSetCounters(t *testing.T) {
	g := startGateways(t, "", nil)
	writer, reader := g.dial(0, nil), g.dial(1, nil)
	writer.mustExecute(newCreateWrite("/ids", "data", 0))
	reader.counters("/ids")
	if code, _ := reader.call(opGetData, encodePath("/ids", true)); code != 0 {
		t.Fatalf("getData: code %d", code)
	}

	for _, step := range []struct{ set, want string }{
		{"7,0,5", "7,0,5"},
		{"3000000000,9,1200000000", "3000000000,9,1200000000"},
		{"1,2,3", "3000000000,2,1200000000"},
	} {
		writer.mustExecute(newCountersWrite("/ids", step.set, openACL))
		if got := reader.counters("/ids"); got != step.want {
			t.Errorf("after setting %s: counters %s, want %s", step.set, got, step.want)
		}
	}

	if events := reader.takeEvents(); len(events) > 0 {
		t.Errorf("events %q, want none", events)
	}
	if got, want := reader.mustExecute(newCreateWrite("/ids/", "", modeSequential)), "/ids/1200000000"; got != want {
		t.Errorf("created %s, want %s", got, want)
	}
}

// Setting counters needs the permission ADMIN, a valid ACL and three 32-bit numbers.
func TestSetCountersRejected(t *testing.T) {
	c := startGateways(t, "", nil).dial(0, nil)
	c.mustExecute(newCreateWrite("/a", "", 0))
	for _, counters := range []string{"", "1,2", "1,2,3,4", "-1,2,3", "1,2,4294967296", "1,2,x"} {
		if code, _ := c.execute(newCountersWrite("/a", counters, openACL)); code != codeInvalidACL {
			t.Errorf("counters %q: code %d, want %d", counters, code, codeInvalidACL)
		}
	}
	if code, _ := c.execute(newCountersWrite("/a", "1,2,3", nil)); code != codeInvalidACL {
		t.Errorf("without an ACL: code %d, want %d", code, codeInvalidACL)
	}
	c.mustExecute(newCountersWrite("/a", "0,0,0", []aclEntry{{permRead | permWrite | permCreate, "world", "anyone"}}))
	if code, _ := c.execute(newCountersWrite("/a", "1,2,3", openACL)); code != codeNoAuth {
		t.Errorf("without ADMIN: code %d, want %d", code, codeNoAuth)
	}
	if got, want := c.counters("/a"), "0,0,0"; got != want {
		t.Errorf("counters %s, want %s", got, want)
	}
}

// A batch that uses the sequence counter of a znode compares its record, even if the batch has already written the data or
// the ACL of the znode. Otherwise a node with a stale tree would set the counter back.
func TestCounterComparedAfterWrite(t *testing.T) {
	const revision = 7
	o := &overlay{
		tree:  &tree{nodes: map[string]*znode{"/a": {childrenRevision: revision}}},
		nodes: map[string]*znode{}, readRevisions: map[string]uint64{},
	}
	o.copyForWrite("/a", o.read("/a"))
	o.readWithChildren("/a")
	if got := o.readRevisions[childrenKey("/a")]; got != revision {
		t.Errorf("the batch compares the counter with revision %d, want %d", got, revision)
	}
}

func FuzzParseCounters(f *testing.F) {
	f.Add("1,2,3")
	f.Add("4294967295,0,4294967296")
	f.Fuzz(func(t *testing.T, id string) {
		version, aclVersion, sequence, ok := parseCounters(id)
		if !ok {
			return
		}
		var want [3]uint32
		if _, err := fmt.Sscanf(id, "%d,%d,%d", &want[0], &want[1], &want[2]); err != nil {
			t.Fatalf("accepted %q: %v", id, err)
		}
		if got := [3]uint32{version, aclVersion, sequence}; got != want {
			t.Errorf("%q: got %v, want %v", id, got, want)
		}
	})
}
