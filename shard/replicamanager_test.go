package shard

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestHalfDeletedReplica: a node stops while it deletes a replica, and starts with an older map that still assigns it.
// It must not open an empty replica with that number.
func TestHalfDeletedReplica(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n := c.nodes["n1"]
		r, _ := n.Replica(1)
		old, next := replica.Assignment{Shard: 1, Number: r.Member().Number}, replica.Assignment{Shard: 1, Number: r.Member().Number + 5}

		if err := n.closeReplica(t.Context(), r, false); err != nil {
			t.Fatal(err)
		}
		if err := n.manager.deleteReplica(1, old.Number); err != nil {
			t.Fatal(err)
		}
		if err := os.Mkdir(replica.Dir(n.cfg.Dir, 1), 0o755); err != nil { // as if the deletion had been interrupted
			t.Fatal(err)
		}

		if _, err := n.manager.dropDeleted([]replica.Assignment{old}); err == nil {
			t.Errorf("replica %d comes back, without its votes", old.Number)
		}

		left, err := n.manager.dropDeleted([]replica.Assignment{next})
		if err == nil {
			_, err = n.manager.prepare(left)
		}
		if err != nil {
			t.Errorf("the next replica: %v", err)
		}
		if _, err := n.manager.dropDeleted([]replica.Assignment{old}); err == nil {
			t.Errorf("replica %d comes back after the next", old.Number)
		}
	})
}

// TestOneReplicaCorrupt: after a restart, one replica of a node has lost its directory, or cannot open its data file. The
// others open, and this one follows once an operator has restored it.
func TestOneReplicaCorrupt(t *testing.T) {
	for lost, wantErr := range map[string]string{"": "shard-1 is missing", "data.db": "open store of shard 1"} {
		inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
			c.start()
			c.awaitReady()
			time.Sleep(10 * time.Second) // the cluster map is at rest then
			n := c.nodes["n1"]
			for _, r := range n.Replicas() {
				if err := n.closeReplica(t.Context(), r, true); err != nil {
					t.Fatal(err)
				}
			}

			path := filepath.Join(replica.Dir(n.cfg.Dir, 1), lost)
			aside := filepath.Join(t.TempDir(), "aside")
			if err := os.Rename(path, aside); err != nil {
				t.Fatal(err)
			}
			if lost != "" {
				if err := os.Symlink(path, path); err != nil {
					t.Fatal(err)
				}
			}
			n.clusterMap.WakeWaiters()

			time.Sleep(time.Minute)
			if _, ok := n.Replica(2); !ok || len(n.Replicas()) != 2 {
				t.Errorf("%d replicas are open, that of shard 2: %v", len(n.Replicas()), ok)
			}
			if err := n.Ready(); err == nil || !strings.Contains(err.Error(), wantErr) {
				t.Errorf("the node does not say which replica is corrupt: %v", err)
			}

			if err := os.Rename(aside, path); err != nil {
				t.Fatal(err)
			}
			c.waitUntil(time.Minute, func() error {
				if _, ok := n.Replica(1); !ok {
					return errors.New("shard 1 stays closed")
				}
				return n.Ready()
			})
		})
	}
}

// TestOverwrittenDataFile: a data file that is not even recognizable is replaced like any other corrupt one.
func TestOverwrittenDataFile(t *testing.T) {
	for _, content := range []string{"", "overwritten"} {
		inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
			c.start()
			c.awaitReady()
			time.Sleep(10 * time.Second) // the cluster map is at rest then
			n := c.nodes["n1"]
			r, _ := n.Replica(1)
			if err := n.closeReplica(t.Context(), r, true); err != nil {
				t.Fatal(err)
			}

			if err := os.WriteFile(replica.StorePath(n.cfg.Dir, 1), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
			n.clusterMap.WakeWaiters()

			c.waitUntil(time.Minute, func() error {
				if _, ok := n.Replica(1); !ok {
					return errors.New("shard 1 stays closed")
				}
				return n.Ready()
			})
			if repairs := n.quarantine.recentRepairs(); len(repairs) != 1 || repairs[0].shard != 1 {
				t.Errorf("the node reports the repairs %v", repairs)
			}
		})
	}
}

// TestMapArrivesDuringReconcile: a node has the only replica of a shard, and a map from before that replica, as after a restart
// with a lagging meta shard. The current map arrives while the node acts on the old one. The replica survives.
func TestMapArrivesDuringReconcile(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); cfg.Replicas = 1 }
		c.start()
		c.waitUntil(time.Minute, c.checkSettled)
		n3, key := c.nodes["n3"], c.keyInShard(1, 0)
		old := n3.Map()
		if _, err := n3.SetDesiredState(t.Context(), []string{"n1"}, kvdpb.Wish_STATE_LEAVING, false); err != nil {
			t.Fatal(err)
		}
		c.waitUntil(time.Minute, func() error { return c.checkRemoved("n1") })
		c.put(1, key, []byte("v"))
		if leader := c.leader(1).Member().Node; leader != "n3" {
			t.Fatalf("shard 1 has moved to %s, want n3", leader)
		}

		// The lock pauses the replica manager after it has read the old map.
		current, paused := n3.Map(), n3.replicas.changed()
		n3.stuckReplicas.mu.Lock()
		n3.clusterMap.Set(old)
		<-paused
		n3.clusterMap.Set(current)
		n3.stuckReplicas.mu.Unlock()

		time.Sleep(time.Second)
		if _, err := os.Stat(replica.Dir(n3.cfg.Dir, 1)); err != nil {
			t.Fatalf("the only replica is gone: %v", err)
		}
		if got := c.get(1, key); got != "v" {
			t.Errorf("read %q, want %q", got, "v")
		}
	})
}
