package shard

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// These tests check the steps of a migration. Those in test/integration/releases migrate the data of real releases.

// startOld starts a cluster whose nodes report a level below level.Oldest. upgrade restarts nodes with their real level.
func (c *cluster) startOld(featureLevel uint32) (upgrade func(names ...string)) {
	upgraded := make(map[string]bool)
	inner := c.configure
	c.configure = func(cfg *Config) {
		inner(cfg)
		if !upgraded[cfg.Node] {
			cfg.BootstrapLevel = &featureLevel
		}
	}
	c.start()
	time.Sleep(30 * time.Second)

	return func(names ...string) {
		for _, name := range names {
			if c.nodes[name] != nil {
				c.close(name)
			}
			upgraded[name] = true
			listener, err := c.net.(virtual).Host(name).Listen("mem", c.initialCluster[name])
			if err != nil {
				c.t.Fatal(err)
			}
			c.listeners[name] = listener
			c.start(name)
		}
	}
}

// migrateFrom starts a cluster that has migrated from a level.
func (c *cluster) migrateFrom(featureLevel uint32) {
	c.startOld(featureLevel)(c.names...)
	c.awaitReady()
}

// checkDataFormats returns an error unless all data files have a format.
func (c *cluster) checkDataFormats(want uint32) error {
	for name, n := range c.nodes {
		for _, r := range n.replicas.all() {
			if got := r.Store().Stats().Format; got != want {
				return fmt.Errorf("shard %d on %s has a data file of format %d, want %d", r.ID(), name, got, want)
			}
		}
	}
	return nil
}

func wantAdvice(t *testing.T, err error, advice string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), advice) {
		t.Errorf("got %v, want an error with %q", err, advice)
	}
}

// TestMigration: until the last node is upgraded, a cluster serves nothing, says why, and can still be rolled back. It then raises
// itself to level.Oldest, and no higher.
func TestMigration(t *testing.T) {
	for _, from := range []uint32{0, level.Oldest - 1} {
		t.Run(fmt.Sprint(from), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
				upgrade := c.startOld(from)
				upgrade("n1", "n2")
				time.Sleep(time.Minute)

				for name, n := range c.nodes {
					wantAdvice(t, n.Ready(), "install it on node n3")
					if got := n.Map().FeatureLevel; got != from {
						t.Errorf("%s: got level %d with an old node, want %d", name, got, from)
					}
					for _, r := range n.replicas.all() {
						if r.ID() != MetaShard && (r.IsLeader() || r.Store().Revision() != 0) {
							t.Errorf("%s leads or has written shard %d before the migration", name, r.ID())
						}
					}
				}
				_, err := c.nodes["n1"].ChangeAccess(t.Context(), "a test", newUser("ann"))
				wantAdvice(t, err, "install it on node n3")
				if err := c.checkDataFormats(3); err != nil {
					t.Error(err)
				}
				checkOldEntries(t, c.leader(MetaShard))

				upgrade("n3")
				c.awaitReady()
				c.put(1, c.keyInShard(1, 0), []byte("v"))
				c.waitUntil(5*time.Second, func() error { return c.checkDataFormats(store.NewestFormat) })
				if got := c.nodes["n1"].Map().FeatureLevel; got != level.Oldest {
					t.Errorf("got level %d after the migration, want %d", got, level.Oldest)
				}
			})
		})
	}
}

// TestUnfinalizedClusterAwaitsOperator: while a node runs the previous release, whose upgrade was never finalized, the new nodes
// leave the level alone and say what to do. The operator can finalize that upgrade through any of them.
func TestUnfinalizedClusterAwaitsOperator(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		upgrade := c.startOld(level.Oldest - 1)
		upgrade("n1", "n2")
		c.close("n3")
		time.Sleep(30 * time.Second)
		c.editMap(func(m *kvdpb.ClusterMap) { meta.NodeByID(m, "n3").FeatureLevel = level.Oldest })
		time.Sleep(time.Minute)

		n1 := c.nodes["n1"]
		if got := n1.Map().FeatureLevel; got != level.Oldest-1 {
			t.Fatalf("got level %d without a command from the operator, want %d", got, level.Oldest-1)
		}
		wantAdvice(t, n1.Ready(), "never finalized. Run `kvctl upgrade finish`")

		if got, err := n1.FinishUpgrade(t.Context()); got != level.Oldest || err != nil {
			t.Fatalf("got level %d and %v, want level %d", got, err, level.Oldest)
		}
		c.waitUntil(time.Minute, n1.Ready)
		c.put(1, c.keyInShard(1, 0), []byte("v"))
	})
}

// checkOldEntries fails the test if a replica's log has an entry that the first release could not apply.
func checkOldEntries(t *testing.T, r *Replica) {
	t.Helper()
	first, _ := r.Log().FirstIndex()
	last, _ := r.Log().LastIndex()
	commands := 0
	for i := first; i <= last; i++ {
		var l raft.Log
		if err := r.Log().GetLog(i, &l); err != nil {
			t.Fatal(err)
		}
		if l.Type != raft.LogCommand {
			continue
		}
		commands++
		e := new(logpb.Entry)
		if err := fsm.Decode(l.Data, e); err != nil {
			t.Fatal(err)
		}
		if e.LeaseIdsFromRevisions || e.ClockMs != 0 || e.RevisionAges != nil {
			t.Errorf("entry %d has a field of a later level: %v", i, e)
		}
	}
	if commands == 0 {
		t.Error("the log has no commands")
	}
}

// TestMigrationWithoutLostNode: if a node has lost its disk, it and the others name the command that lets the cluster migrate.
// The node then gets its data again.
func TestMigrationWithoutLostNode(t *testing.T) {
	for _, from := range []uint32{0, level.Oldest - 1} {
		t.Run(fmt.Sprint(from), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
				upgrade := c.startOld(from)
				c.close("n3")
				if err := os.RemoveAll(filepath.Join(c.dir, "n3")); err != nil {
					t.Fatal(err)
				}
				upgrade(c.names...)
				time.Sleep(time.Minute)

				for _, n := range c.nodes {
					wantAdvice(t, n.Ready(), "`kvctl upgrade finish --without n3`")
				}
				if _, err := c.nodes["n1"].FinishUpgrade(t.Context(), "n3"); err != nil {
					t.Fatal(err)
				}
				c.waitUntil(2*time.Minute, c.checkSettled)
				c.put(1, c.keyInShard(1, 0), []byte("v"))
			})
		})
	}
}

// TestRecoveryBeforeMigration: a cluster that has lost its quorum cannot migrate, so the recovery raises its level.
func TestRecoveryBeforeMigration(t *testing.T) {
	for _, from := range []uint32{0, level.Oldest - 1} {
		t.Run(fmt.Sprint(from), func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
				c.start()
				c.awaitReady()
				c.put(1, c.keyInShard(1, 0), []byte("kept"))
				time.Sleep(time.Second)

				// A node that never reports a newer level keeps the cluster from raising it again.
				c.editMap(func(m *kvdpb.ClusterMap) {
					m.FeatureLevel = from
					m.Nodes = append(m.Nodes, &kvdpb.Node{Id: "old", PeerAddr: "old:1", FeatureLevel: from})
				})
				time.Sleep(5 * time.Second)
				c.crash("n2")
				c.crash("n3")
				c.close("n1")
				c.start("n1")
				time.Sleep(replica.AliveWithin + 5*time.Second)
				if c.nodes["n1"].Map().IsMigrated() {
					t.Fatal("the cluster has migrated without its quorum")
				}

				c.recoverWith("n1")
				if got := c.get(1, c.keyInShard(1, 0)); got != "kept" {
					t.Errorf("got %q after the recovery, want the old value", got)
				}
			})
		})
	}
}
