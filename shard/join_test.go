package shard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// checkSettled returns an error until the cluster matches its map and policy.
func (c *cluster) checkSettled() error {
	time.Sleep(50 * time.Millisecond) // each check costs real time
	for name, n := range c.nodes {
		if err := n.Ready(); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		state, err := n.ClusterState(c.t.Context())
		if err != nil {
			return err
		}
		if len(state.Open) > 0 {
			return fmt.Errorf("open: %v", state.Open)
		}
	}
	return nil
}

// TestClusterGrows: two nodes join a cluster of one during writes. In the end there are three replicas of each shard,
// and the cluster works without the first node.
func TestClusterGrows(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		ctx, cancel := context.WithCancel(t.Context())
		written := c.writeAndReadBack(ctx, 1)

		for _, name := range []string{"n2", "n3"} {
			c.addNode(name)
			c.start(name)
		}
		began := time.Now()
		c.waitUntil(time.Minute, func() error {
			for _, n := range c.nodes {
				for shard := range uint32(3) {
					if r, ok := n.Replica(shard); !ok || len(r.Group().VoterNodes()) != 3 {
						return fmt.Errorf("shard %d on %s has no three votes: %w", shard, n.cfg.Node, n.Ready())
					}
				}
			}
			return c.checkSettled()
		})
		t.Logf("after %v", time.Since(began))

		cancel()
		last := written()
		c.close("n1")
		if got, want := c.get(1, c.keyInShard(1, last%10)), fmt.Sprint(last); got != want {
			t.Errorf("without the first node a key is %q, want %q", got, want)
		}
	})
}

// TestWipedNodeReturns: a node that has lost its disk joins again under its name. It gets all its replicas again, and
// is not ready before.
func TestWipedNodeReturns(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.put(1, c.keyInShard(1, 0), []byte("v"))

		c.close("n2")
		if err := os.RemoveAll(filepath.Join(c.dir, "n2")); err != nil {
			t.Fatal(err)
		}
		_, err := c.nodes["n1"].verifyPeer(transport.Peer{Node: "n2", Incarnation: 1})
		if err == nil || !strings.Contains(err.Error(), "rejoin under the same name") {
			t.Errorf("n1 logs of the empty n2: %v", err)
		}

		c.start("n2")
		n := c.nodes["n2"]
		began := time.Now()
		c.waitUntil(time.Minute, n.Ready)
		t.Logf("ready after %v", time.Since(began))
		for shard := range uint32(3) {
			if r, ok := n.Replica(shard); !ok || r.Member().Number == 0 || len(r.Group().VoterNodes()) != 3 {
				t.Fatalf("ready without a vote in shard %d: %v", shard, n.Map().ClusterMap)
			}
		}

		r, _ := n.Replica(1)
		if v, _, err := r.Store().Get(t.Context(), c.keyInShard(1, 0), 0); string(v.Value) != "v" {
			t.Errorf("it has %q, %v", v.Value, err)
		}
	})
}

// TestRemovedNode: a removed node keeps running, serves nothing and says why, whether it was running during its removal
// or not, and even after a restart. An operator can take it back.
func TestRemovedNode(t *testing.T) {
	for _, away := range []bool{false, true} {
		inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
			configure := c.configure
			c.configure = func(cfg *Config) { configure(cfg); cfg.Replicas = 3 }
			c.start()
			c.awaitReady()
			if away {
				c.close("n4")
			}

			if _, err := c.nodes["n1"].SetDesiredState(t.Context(), []string{"n4"}, kvdpb.Wish_STATE_LEAVING, false); err != nil {
				t.Fatal(err)
			}
			c.waitUntil(time.Minute, func() error {
				if c.nodes["n1"].Map().NodeByID("n4") != nil {
					return errors.New("n4 is still in the map")
				}
				return nil
			})

			for range 2 {
				c.start("n4")
				n4 := c.nodes["n4"]
				c.waitUntil(time.Minute, func() error {
					if err := n4.Ready(); err == nil || !strings.Contains(err.Error(), "kvctl node keep n4") || len(n4.Replicas()) > 0 {
						return fmt.Errorf("%d replicas, %w", len(n4.Replicas()), err)
					}
					return n4.Err()
				})
				c.close("n4")
			}

			if _, err := c.nodes["n1"].SetDesiredState(t.Context(), []string{"n4"}, kvdpb.Wish_STATE_UNSPECIFIED, false); err != nil {
				t.Fatal(err)
			}
			c.start("n4")
			c.waitUntil(time.Minute, c.checkSettled)
		})
	}
}

// TestReplacedNode: a host returns after its node was rebuilt elsewhere under the same name. It finds out that it
// was removed, although the other node is running. An operator can take it back once the name is free.
func TestReplacedNode(t *testing.T) {
	withFourNodesDuringWrites(t, func(*Config) {}, func(t *testing.T, c *cluster) {
		c.close("n2")
		old := c.config("n2")
		old.Dir = filepath.Join(c.dir, "old")
		if err := os.Rename(filepath.Join(c.dir, "n2"), old.Dir); err != nil {
			t.Fatal(err)
		}
		c.start("n2")
		c.waitUntil(time.Minute, c.checkSettled)

		old.Listener, old.Dial = c.net.listen("old"), c.net.dialer("old")
		n, err := Open(t.Context(), old)
		if err != nil {
			t.Fatal(err)
		}
		defer n.Close(t.Context())

		says := func(want string) func() error {
			return func() error {
				if err := n.Ready(); err == nil || !strings.Contains(err.Error(), want) {
					return fmt.Errorf("it does not say %q: %w", want, err)
				}
				return n.Err()
			}
		}
		c.waitUntil(time.Minute, says("it was removed: start it with a different --name and an empty data directory, because another node is named n2 now"))

		if _, err := c.nodes["n1"].SetDesiredState(t.Context(), []string{"n2"}, kvdpb.Wish_STATE_LEAVING, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error { return c.checkRemoved("n2") })
		c.close("n2")
		c.waitUntil(time.Minute, says("it was removed: `kvctl node keep n2` readmits it"))
	})
}

// TestNodeJoins: a new node joins a running cluster, and gets a replica of the meta shard with a new number.
func TestNodeJoins(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.addNode("n4")
		delete(c.initialCluster, "n4") // it is still in the list of the others
		c.start("n4")
		n4 := c.nodes["n4"]
		c.waitUntil(10*time.Second, func() error { return n4.checkInMap() })
		r, ok := n4.Replica(MetaShard)
		if !ok || r.Member().Number == 0 || unexportedField[replica.Config](r, "cfg").Founders != nil {
			t.Errorf("its replica of the meta shard: %+v", r)
		}
		c.close("n4")
		c.start("n4")
		c.waitUntil(10*time.Second, func() error { return c.nodes["n4"].checkInMap() })
	})
}

// TestForeignDirectory: a copy that an operator has left next to a replica's directory does not prevent a start, and is
// not deleted.
func TestForeignDirectory(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.close("n1")
		left := filepath.Join(c.dir, "n1", "shard-9.bak")
		if err := os.Mkdir(left, 0o755); err != nil {
			t.Fatal(err)
		}
		c.start("n1")
		c.awaitReady()
		if _, err := os.Stat(left); err != nil {
			t.Error(err)
		}
	})
}
