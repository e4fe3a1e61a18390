package client_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestClientOfABadClock: a node is partitioned while its clock is an hour ahead, and a client gets the cluster map from
// it. Then the node dies. The client must not have received a revision from the wrong clock: the other nodes would reject
// its requests for an hour, because the revision is ahead of the cluster.
func TestClientOfABadClock(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		names := c.Names()
		skewed, rest := names[0], names[1:]
		c.Net.Partition([]string{skewed}, rest)
		time.Sleep(2 * hlc.PeerReadingTTL)
		cl, done := connect(t, c, client.Config{}, skewed)
		defer done()

		// After this time, the node ignores the clocks of the others. Then its own clock jumps.
		for _, ahead := range []time.Duration{0, time.Hour} {
			c.JumpClock(skewed, ahead)
			if _, err := cl.Admin().Status(timeoutContext(t, 20*time.Second)); err != nil {
				t.Fatal(err)
			}
			if _, err := cl.Admin().ClusterMap(timeoutContext(t, 20*time.Second)); err != nil {
				t.Fatal(err)
			}
		}

		c.JumpClock(skewed, -time.Hour)
		c.Crash(skewed) // before it can send its revisions to the others
		c.Net.Heal()
		c.StartNode(skewed)
		for i := range 8 { // these keys are on all shards
			if _, err := cl.Put(timeoutContext(t, 20*time.Second), string(rune('a'+i)), nil); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// TestClocksApart: from their first start, two nodes have clocks that are 33 days behind and ahead of the third node's,
// and the client's clock is decades off. The TLS certificates are derived from a cluster key, so they are valid at any
// time. The cluster works, even while one of the nodes is down.
func TestClocksApart(t *testing.T) {
	dir := t.TempDir()
	key, crt := filepath.Join(dir, "cluster.key"), filepath.Join(dir, "cluster.crt")
	secret := bytes.Repeat([]byte("0f3a91c2"), 8)
	a, err := ca.DeriveFromKey(secret)
	if err == nil {
		err = errors.Join(os.WriteFile(key, secret, 0o600), os.WriteFile(crt, a.TrustedPEM(), 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}

	const off = 33 * 24 * time.Hour
	runInCluster(t, sim.Config{ClusterKeyFile: key, ClockAhead: map[string]time.Duration{"n2": -off, "n3": off}}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{TLSDir: crt}, c.Names()...)
		defer done()
		put := func() {
			t.Helper()
			for i := range 8 { // these keys are on all shards
				if _, err := cl.Put(timeoutContext(t, 20*time.Second), string(rune('a'+i)), nil); err != nil {
					t.Fatal(err)
				}
			}
		}

		put()
		c.Crash("n1")
		put()
		c.StartNode("n1")
		c.WaitReady(30*time.Second, c.Names()...)
		c.JumpClock("n2", 2*off) // it was 33 days behind, and is now as far ahead
		c.Crash("n3")
		put()
	})
}

// TestClientRevisionsRise: each write of a client has a higher revision than the one before, even on another shard, and
// even while the clocks are behind, so that revisions do not rise by themselves.
func TestClientRevisionsRise(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Minute)

		last := uint64(0)
		for i := range 300 {
			if i == 100 {
				for _, name := range c.Names() {
					c.JumpClock(name, -time.Hour)
				}
			}
			put, err := cl.Put(ctx, fmt.Sprintf("key%d", i%8), nil)
			if err != nil {
				t.Fatal(err)
			}
			if put.Revision <= last {
				t.Fatalf("put %d has revision %d, but the one before it has %d", i, put.Revision, last)
			}
			last = put.Revision
		}
	})
}

// TestRevisionAfterRejection: a create is rejected because another client has written the key. The rejected client's next
// write has a higher revision than that key, even on another shard.
func TestRevisionAfterRejection(t *testing.T) {
	for _, unary := range []bool{true, false} {
		runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
			other, otherDone := connect(t, c, client.Config{})
			defer otherDone()
			cl, done := connect(t, c, client.Config{Unary: unary})
			defer done()
			ctx := timeoutContext(t, time.Minute)
			for _, name := range c.Names() {
				c.JumpClock(name, -time.Hour) // so that revisions do not rise with the time
			}

			for i := range 100 {
				taken, err := other.Put(ctx, fmt.Sprintf("key%d", i%8), nil)
				if err != nil {
					t.Fatal(err)
				}
				var rejection *client.ConditionError
				if _, err := cl.Put(ctx, fmt.Sprintf("key%d", i%8), nil, client.CreateOnly()); !errors.As(err, &rejection) || rejection.Revision != taken.Revision {
					t.Fatalf("got %v, want a rejection with revision %d", err, taken.Revision)
				}

				put, err := cl.Put(ctx, fmt.Sprintf("key%d", (i+1+i%3)%8), nil)
				if err != nil {
					t.Fatal(err)
				}
				if put.Revision <= taken.Revision {
					t.Fatalf("unary %v, put %d has revision %d, but its client had already seen %d", unary, i, put.Revision, taken.Revision)
				}
			}
		})
	}
}
