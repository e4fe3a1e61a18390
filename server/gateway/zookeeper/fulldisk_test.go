package zookeeper

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestFullDisks: on full disks, clients connect, resume their sessions, read, delete, unlock and close without delay. Writes
// that add data fail with "quota exceeded", and keep neither their connection nor other clients from working.
func TestFullDisks(t *testing.T) {
	const diskSize = 10 << 30
	for name, free := range map[string]int64{"reserve in use": 600 << 20, "reserve exhausted": 10 << 20} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
				defer g.close()
				setFree := func(bytes int64) {
					for _, node := range g.cluster.Names() {
						g.cluster.Disk(node).SetSpace(bytes, diskSize)
					}
					time.Sleep(2 * time.Second)
				}

				old := g.dial("n1", nil)
				for _, path := range []string{"/junk", "/junk/a", "/junk/b", "/junk/c", "/junk/raced", "/shrinks"} {
					old.mustExecute(newCreateWrite(path, "some data", 0))
				}
				for _, path := range []string{"/unlocked", "/closed"} {
					old.mustExecute(newCreateWrite(path, "", modeEphemeral))
				}
				g.dial("n3", nil).mustExecute(newCreateWrite("/expires", "", modeEphemeral))
				setFree(free)

				began := time.Now()
				operator := testCleanupOnFullDisks(t, g, old)
				if took := time.Since(began); took > time.Second {
					t.Errorf("the requests took %v, want at most 1s", took)
				}

				for range 15 {
					operator.call(opPing, nil)
					time.Sleep(time.Second)
				}
				if got := operator.get("/expires"); got != fmt.Sprint(codeNoNode) {
					t.Errorf("the znode of an expired session: got %q, want code %d", got, codeNoNode)
				}

				setFree(diskSize / 2)
				operator.mustExecute(newCreateWrite("/new", "", 0))
			})
		})
	}
}

// testCleanupOnFullDisks makes the requests of TestFullDisks, and returns a client that has connected meanwhile.
func testCleanupOnFullDisks(t *testing.T, g *simGateways, old *testClient) *testClient {
	for _, w := range []*writeRequest{newCreateWrite("/new", "", 0), newSetWrite("/shrinks", "same size")} {
		if code, _ := old.execute(w); code != codeQuotaExceeded {
			t.Errorf("operation %d on %s: got code %d, want %d", w.op, w.path, code, codeQuotaExceeded)
		}
	}
	old.mustExecute(newDeleteWrite("/junk/a"))
	old.mustExecute(newDeleteWrite("/unlocked"))
	old.mustExecute(newSetWrite("/shrinks", "less"))

	resumed := g.dial("n2", old)
	if resumed.sessionID != old.sessionID {
		t.Fatalf("session %x was resumed as %x", old.sessionID, resumed.sessionID)
	}
	operator := g.dial("n3", nil)
	if got := operator.get("/junk/b"); got != "some data" {
		t.Errorf("read in a new session: got %q, want %q", got, "some data")
	}

	// The gateways of two nodes delete the same znode.
	var codes [2]int32
	var race sync.WaitGroup
	for i, c := range []*testClient{resumed, operator} {
		race.Go(func() { codes[i], _ = c.execute(newDeleteWrite("/junk/raced")) })
	}
	race.Wait()
	if codes != [2]int32{0, codeNoNode} && codes != [2]int32{codeNoNode, 0} {
		t.Errorf("two deletes of a znode: got codes %v, want 0 and %d", codes, codeNoNode)
	}

	operator.call(opMulti, func(e *encoder) {
		for _, path := range []string{"/junk/b", "/junk/c", "/junk"} {
			e.multiHeader(opDelete, false, -1)
			encodeWrite(newDeleteWrite(path))(e)
		}
		e.multiHeader(-1, true, -1)
	})
	if code, _ := resumed.call(opCloseSession, nil); code != 0 {
		t.Errorf("close: got code %d, want 0", code)
	}
	if code, _ := operator.call(opSync, func(e *encoder) { e.string("/") }); code != 0 {
		t.Errorf("sync: got code %d, want 0", code)
	}
	for _, path := range []string{"/junk", "/unlocked", "/closed"} {
		if got := operator.get(path); got != fmt.Sprint(codeNoNode) {
			t.Errorf("%s: got %q, want code %d", path, got, codeNoNode)
		}
	}
	return operator
}

// TestDisksFillDuringBatch: if the disks become full after a batch was prepared, only its writes that add data fail.
func TestDisksFillDuringBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Nodes: 1, Shards: 1, Latency: time.Millisecond})
		defer g.close()
		// The batch waits for space until callTimeout. The test client sends no pings meanwhile, so it needs a longer session.
		c := g.dial("n1", &testClient{timeout: int32(3 * callTimeout / time.Millisecond)})
		c.mustExecute(newCreateWrite("/junk", "", 0))
		g.cluster.Disk("n1").SetSpace(600<<20, 10<<30)
		code := int32(0)
		for i := 0; code == 0 && i < 10_000; i++ {
			code, _ = c.execute(newCreateWrite(fmt.Sprint("/", i), "", 0))
		}
		if code != codeQuotaExceeded {
			t.Fatalf("the first create that fails: got code %d, want %d", code, codeQuotaExceeded)
		}
		c.mustExecute(newDeleteWrite("/junk"))
	})
}
