package zookeeper

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/integration/sim"
)

func newTTLWrite(path, data string, ttl time.Duration) *writeRequest {
	return &writeRequest{op: opCreateTTL, path: path, data: []byte(data), acl: openACL, mode: modeTTL, ttl: ttl.Milliseconds()}
}

// TestExpirySparesSuccessor: a delete of an expired znode that executes late, as after a partition, does not affect a new
// znode at the same path.
func TestExpirySparesSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		c := g.dial("n1", nil)
		c.mustExecute(newTTLWrite("/ttl", "old", time.Second))
		c.mustExecute(newCreateWrite("/container", "old", modeContainer))
		c.mustExecute(newCreateWrite("/container/child", "", 0))
		c.mustExecute(&writeRequest{op: opDelete, path: "/container/child", version: -1})
		time.Sleep(2 * time.Second)

		lagging := g.servers["n3"].loadedTree()
		deletes := lagging.findExpired(time.Now())
		if len(deletes) != 2 {
			t.Fatalf("got %d expired znodes, want 2", len(deletes))
		}
		if _, forwarded := lagging.prepareForward(deletes); len(forwarded) > 0 {
			t.Errorf("got %d forwarded deletes, want none: the message cannot carry their condition", len(forwarded))
		}

		for _, w := range deletes {
			c.mustExecute(&writeRequest{op: opDelete, path: w.path, version: -1})
			c.mustExecute(newCreateWrite(w.path, "new", 0))
		}
		if err := lagging.executeAll(deletes); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		for _, w := range deletes {
			if got := c.get(w.path); got != "new" {
				t.Errorf("%s: got %s, want new", w.path, got)
			}
		}
	})
}

// TestExpiryIgnoresFastClock: a gateway whose clock is ahead deletes only the znodes whose TTL is over in cluster time.
func TestExpiryIgnoresFastClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startSimGateways(t, sim.Config{Shards: 1, Latency: time.Millisecond})
		defer g.close()
		time.Sleep(5 * time.Second)
		c := g.dial("n1", nil)
		c.mustExecute(newTTLWrite("/short", "data", time.Second))
		c.mustExecute(newTTLWrite("/long", "data", time.Minute))
		time.Sleep(2 * time.Second)

		g.servers["n1"].loadedTree().deleteExpired(time.Now().Add(time.Hour))
		for path, want := range map[string]bool{"/short": false, "/long": true} {
			if got := c.get(path) == "data"; got != want {
				t.Errorf("%s exists: got %t, want %t", path, got, want)
			}
		}
	})
}
