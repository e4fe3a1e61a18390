package shard

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// editMap changes the cluster map as a node of another release might.
func (c *cluster) editMap(edit func(m *kvdpb.ClusterMap)) {
	c.t.Helper()
	err := c.nodes[c.leader(MetaShard).Member().Node].clusterRecords.ChangeMap(c.t.Context(), func(m *kvdpb.ClusterMap) error { edit(m); return nil })
	if err != nil {
		c.t.Fatal(err)
	}
}

// TestFinishUpgrade: the new level is used once all nodes support it, including those that are down. The request can go
// to any node.
func TestFinishUpgrade(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.useBootstrapLevel(level.Oldest)
		c.start()
		c.awaitReady()
		time.Sleep(time.Minute)
		if got := c.nodes["n1"].Map().FeatureLevel; got != level.Oldest {
			t.Fatalf("got level %d before the upgrade is finalized, want %d", got, level.Oldest)
		}

		c.close("n3")
		c.editMap(func(m *kvdpb.ClusterMap) {
			n := meta.NodeByID(m, "n3")
			n.FeatureLevel, n.Version = level.Oldest, "v1.5"
		})
		_, err := c.nodes["n1"].FinishUpgrade(t.Context())
		if !errors.Is(err, ErrRejected) || !strings.Contains(err.Error(), "node n3 v1.5") || strings.Contains(err.Error(), "n2") {
			t.Errorf("finished while n3 has the old release: %v", err)
		}

		c.start("n3")
		c.awaitReady()
		c.waitUntil(time.Minute, func() error {
			if level := c.nodes["n1"].Map().NodeByID("n3").FeatureLevel; level != FeatureLevel {
				return errors.New("n3 has not told its level yet")
			}
			return nil
		})

		for _, name := range c.names {
			if _, err := c.nodes[name].FinishUpgrade(t.Context()); err != nil {
				t.Errorf("finish at %s: %v", name, err)
			}
		}
		c.waitUntil(time.Second, func() error {
			for name, n := range c.nodes {
				if level := n.Map().FeatureLevel; level != FeatureLevel {
					return errors.New(name + " still has the old level")
				}
			}
			return nil
		})
	})
}

// TestFinishByOldView: the upgrade is finished through a node that does not know the current release of another one.
func TestFinishByOldView(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.useBootstrapLevel(level.Oldest)
		c.start()
		c.awaitReady()
		others := slices.DeleteFunc(slices.Clone(c.names), func(name string) bool { return name == c.leader(MetaShard).Member().Node })
		late, node := others[0], c.nodes[others[1]]
		c.waitUntil(time.Minute, func() error { return meta.CheckUpgrade(node.Map().ClusterMap, FeatureLevel, nil, node.alive) })

		old := proto.CloneOf(node.Map().ClusterMap)
		meta.NodeByID(old, late).FeatureLevel = level.Oldest
		node.clusterMap.Set(meta.NewMap(old))
		if _, err := node.FinishUpgrade(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// TestRemovedBeforeItHeardOfLevel: a node was down while the upgrade was finished, and was then removed. It keeps
// running, reports that, and can be taken back.
func TestRemovedBeforeItHeardOfLevel(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); cfg.Replicas = 3 }
		c.useBootstrapLevel(level.Oldest)
		c.start()
		c.awaitReady()

		c.close("n4")
		n1 := c.nodes["n1"]
		c.waitUntil(time.Minute, func() error { // until n1 has received n4's feature level
			_, err := n1.FinishUpgrade(t.Context())
			return err
		})
		wish := func(state kvdpb.Wish_State) {
			if _, err := n1.SetDesiredState(t.Context(), []string{"n4"}, state, false); err != nil {
				t.Fatal(err)
			}
		}

		wish(kvdpb.Wish_STATE_LEAVING)
		c.waitUntil(time.Minute, func() error {
			if n1.Map().NodeByID("n4") != nil {
				return errors.New("n4 is still in the map")
			}
			return nil
		})

		c.start("n4")
		n4 := c.nodes["n4"]
		c.waitUntil(time.Minute, func() error {
			if err := n4.Ready(); err == nil || !strings.Contains(err.Error(), "kvctl node keep n4") {
				return fmt.Errorf("n4 does not say that it was removed: %w", err)
			}
			return nil
		})

		wish(kvdpb.Wish_STATE_UNSPECIFIED)
		c.waitUntil(time.Minute, c.checkSettled)
	})
}

// TestTooOldProgramStops: a program that does not support the cluster's feature level does not start, and says what to
// install.
func TestTooOldProgramStops(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.editMap(func(m *kvdpb.ClusterMap) {
			m.FeatureLevel = FeatureLevel + 1
			n := meta.NodeByID(m, "n2")
			n.FeatureLevel, n.Version = FeatureLevel+1, "v9.9"
		})

		n := c.nodes["n1"]
		<-n.Failed()
		if err := n.Err(); !errors.Is(err, ErrTooOld) || errors.Is(err, ErrFailed) {
			t.Errorf("it ended with %v", err)
		}

		c.close()
		c.listeners["n1"] = c.net.listen("n1")
		_, err := Open(t.Context(), c.config("n1"))
		delete(c.listeners, "n1")
		if !errors.Is(err, ErrTooOld) || !strings.Contains(err.Error(), "v9.9") {
			t.Errorf("it starts: %v", err)
		}
	})
}
