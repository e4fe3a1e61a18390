package shard

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// emptyDataDir deletes the data directory of a stopped node, except for the named files.
func (c *cluster) emptyDataDir(node string, but ...string) {
	c.t.Helper()
	dir := filepath.Join(c.dir, node)
	files, err := os.ReadDir(dir)
	for _, f := range files {
		if !strings.Contains(strings.Join(but, " "), f.Name()) {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dir, f.Name())))
		}
	}
	if err != nil {
		c.t.Fatal(err)
	}
}

// TestFirstNodeLosesItsDisk: a cluster started with one node, whose flags name no other. If that node returns with an empty
// disk, it must not replace the data by a new cluster of its own.
func TestFirstNodeLosesItsDisk(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		configure, alone := c.configure, c.initialCluster
		c.configure = func(cfg *Config) { configure(cfg); cfg.Replicas = 0 }
		c.start()
		c.awaitReady()
		for _, name := range []string{"n2", "n3"} {
			c.addNode(name)
			c.initialCluster = alone
			c.start(name)
		}
		c.waitUntil(time.Minute, c.checkSettled)
		c.put(1, c.keyInShard(1, 0), []byte("v"))

		c.close("n1")
		c.emptyDataDir("n1")
		l, err := net.Host("n1").Listen("mem", c.initialCluster["n1"]) // reuse the address that the others know
		if err != nil {
			t.Fatal(err)
		}
		c.listeners["n1"] = l
		c.start("n1")
		n1 := c.nodes["n1"]
		c.waitUntil(10*time.Second, func() error {
			if err := n1.Err(); !errors.Is(err, ErrForeignDir) || !strings.Contains(err.Error(), "--initial-cluster") {
				return fmt.Errorf("the emptied node goes on with a cluster of its own: %w", err)
			}
			return nil
		})

		c.close("n1")
		c.listeners["n1"] = c.net.listen("n1")
		if _, err := Open(t.Context(), c.config("n1")); !errors.Is(err, ErrForeignDir) {
			t.Errorf("it starts again: %v", err)
		}
		delete(c.listeners, "n1")
		if got := c.get(1, c.keyInShard(1, 0)); got != "v" { // n2 and n3 serve
			t.Errorf("a key is %q", got)
		}

		c.emptyDataDir("n1")
		c.initialCluster = map[string]string{"n2": c.nodes["n2"].cfg.AdvertisePeer}
		c.start("n1")
		c.waitUntil(time.Minute, c.checkSettled)
	})
}

// TestRejectedJustAfterJoining: a node that has lost its disk has joined again, and has no map yet. It survives rejections
// by peers that have not received the new map. In a cluster of the first release, which it cannot join, the rejections
// make the node fail.
func TestRejectedJustAfterJoining(t *testing.T) {
	for joined, fails := range map[uint64]bool{0: true, 5: false} {
		n := &Node{
			cfg: Config{Node: "n3", InitialCluster: map[string]string{"n1": "n1:1", "n2": "n2:1", "n3": "n3:1"}},
			dir: new(directory), joiner: &joiner{recheckMap: make(chan struct{}, 1)},
			logger: testLogger(), failure: failure{done: make(chan struct{})},
		}
		n.dir.identity.Store(&identity{FirstReplica: joined})
		n.clusterMap = newMapView(n.dir, nil, meta.NewMap(new(kvdpb.ClusterMap)), n.logger)
		onRejected := n.rejectionHandler()
		for _, peer := range []string{"n1", "n2"} {
			onRejected(transport.Peer{Node: peer}, &transport.RejectedError{By: peer, Reason: peerpb.Refusal_REFUSAL_REPLACED})
		}
		if err := n.Err(); (err != nil) != fails {
			t.Errorf("with its first replica %d, the node ends with %v", joined, err)
		}
	}
}

// TestOldMapSaysRemoved: a node ignores an old map, of a peer that was away, in which this node is removed.
func TestOldMapSaysRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		n3, n2 := c.nodes["n3"], c.nodes["n2"]
		old := proto.CloneOf(n2.Map().ClusterMap)
		old.Removed = append(old.Removed, n3.dir.identityAtStart.Incarnation)
		n2.clusterMap.Set(meta.NewMap(old))
		before, _ := n3.Replica(1)
		for range 10 {
			notify.Wake(n3.joiner.recheckMap)
			time.Sleep(time.Second)
			if r, _ := n3.Replica(1); r != before {
				t.Fatalf("n3 has given up its replicas: %v", n3.Ready())
			}
		}
	})
}

// TestLateFounder: the others have bootstrapped the cluster with this node as a founder while it was away. It joins as one,
// whatever flags it has by then.
func TestLateFounder(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		configure := c.configure
		c.configure = func(cfg *Config) {
			configure(cfg)
			if cfg.Node == "n3" { // it responds, but cannot query the others
				cfg.Dial = func(context.Context, string) (net.Conn, error) { return nil, errors.New("partitioned") }
			}
		}

		c.start()
		c.waitUntil(time.Minute, func() error {
			if len(c.nodes["n1"].dir.identity.Load().Founders) == 0 {
				return errors.New("n1 has not founded the cluster")
			}
			return nil
		})

		c.close("n3")
		c.waitUntil(time.Minute, func() error { return errors.Join(c.nodes["n1"].checkInMap(), c.nodes["n2"].checkInMap()) })
		c.put(1, c.keyInShard(1, 0), []byte("v"))

		c.configure = func(cfg *Config) { configure(cfg); cfg.Shards, cfg.Replicas = 5, 1 }
		c.start("n3")
		c.waitUntil(time.Minute, c.checkSettled)
		n3 := c.nodes["n3"]
		if id := n3.dir.identity.Load(); !id.Late || len(n3.Replicas()) != 3 {
			t.Errorf("n3 has %d replicas: %+v", len(n3.Replicas()), id)
		}
	})
}

// TestUpgradedNodeIsNotRebuilt: once replicas have numbers, a node with nothing but node.json does not start, because it has
// forgotten its votes. With an empty directory it joins again.
func TestUpgradedNodeIsNotRebuilt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.migrateFrom(0)
		time.Sleep(time.Second)

		c.close("n2")
		c.emptyDataDir("n2", identityFile)
		c.listeners["n2"] = c.net.listen("n2")
		if _, err := Open(t.Context(), c.config("n2")); !errors.Is(err, ErrCorruptDir) {
			t.Errorf("it starts: %v", err)
		}
		delete(c.listeners, "n2")

		c.emptyDataDir("n2")
		c.start("n2")
		c.waitUntil(time.Minute, c.checkSettled)
	})
}

// TestTakenName: a host is started by mistake under the name of a running node. It does not take over the name when that
// node restarts. If the name was intended, a restart of the host is enough.
func TestTakenName(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		other := func() *Node {
			cfg := c.config("n4")
			cfg.Node, cfg.Listener = "n2", c.net.listen("n4")
			n, err := Open(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}
			return n
		}

		n := other()
		defer n.Close(t.Context())
		waits := func() error {
			if err := n.Ready(); err == nil || !strings.Contains(err.Error(), "will wait until it is restarted") {
				return fmt.Errorf("the other process says: %w", err)
			}
			return n.Err()
		}
		c.waitUntil(10*time.Second, waits)

		c.close("n2")
		time.Sleep(time.Minute)
		c.start("n2")
		c.waitUntil(time.Minute, c.checkSettled)
		if err := waits(); err != nil {
			t.Error(err)
		}

		c.close("n2")
		if err := n.Close(t.Context()); err != nil {
			t.Error(err)
		}
		c.nodes["n2"] = other()
		c.waitUntil(time.Minute, c.checkSettled)
	})
}

// TestWrongFlags: a new node that cannot join says why, and what to do. The log has it once.
func TestWrongFlags(t *testing.T) {
	for _, tc := range []struct {
		name, as string
		initial  func(c *cluster) map[string]string
		says     []string
	}{
		{"taken name", "n2", func(c *cluster) map[string]string {
			return c.initialCluster
		}, []string{"n2 is already running at n2:", "stop the other process", "a different --name"}},
		{"address of another node", "n4", func(c *cluster) map[string]string {
			return map[string]string{"n2": c.initialCluster["n1"]}
		}, []string{"n2 (", `this is node "n1"`, "list current cluster members in --initial-cluster"}},
		{"no node listens", "n4", func(*cluster) map[string]string {
			return map[string]string{"n2": "n2:1"}
		}, []string{"n2 (n2:1: ", "list current cluster members in --initial-cluster"}},
		{"client port", "n4", func(c *cluster) map[string]string {
			return map[string]string{"n2": c.clientPort("n2")}
		}, []string{"n2 (", "not the peer port", "list current cluster members in --initial-cluster"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
				c.start()
				c.awaitReady()

				var logged atomic.Int64
				cfg := c.config("n4")
				cfg.Node = tc.as
				cfg.Listener = c.net.listen("n4")
				cfg.InitialCluster = tc.initial(c)
				cfg.Logger = countingLogger(cfg.Logger, "the node has not joined a cluster", &logged)
				n, err := Open(t.Context(), cfg)
				if err != nil {
					t.Fatal(err)
				}
				defer n.Close(t.Context())

				time.Sleep(time.Minute)
				for _, want := range tc.says {
					if err := n.Ready(); err == nil || !strings.Contains(err.Error(), want) {
						t.Errorf("it does not say %q: %v", want, err)
					}
				}
				if logged.Load() != 1 {
					t.Errorf("the log says it %d times", logged.Load())
				}
				c.awaitReady()
			})
		})
	}
}

// clientPort returns an address on which an HTTP/2 server listens instead of a peer.
func (c *cluster) clientPort(node string) string {
	l := c.net.listen(node)
	go func() {
		for nc, err := l.Accept(); err == nil; nc, err = l.Accept() {
			_, _ = nc.Write([]byte("\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x05\x00\x00\x40\x00")) // its settings
			nc.Close()
		}
	}()
	c.t.Cleanup(func() { l.Close() })
	return l.Addr().String()
}

// TestFounderMissesFirstMap: a founder stops before it receives the first map. It can return after the preferred leaders
// have changed.
func TestFounderMissesFirstMap(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		for c.nodes["n2"].joiner.needsCluster() {
			time.Sleep(100 * time.Microsecond)
		}
		n2 := c.nodes["n2"]
		c.crash("n2")
		if id := n2.dir.clusterID(); id != "" {
			t.Fatalf("n2 has the cluster ID %s, want none yet", id)
		}
		c.waitUntil(time.Minute, func() error {
			_, err := c.nodes["n1"].SetDesiredState(t.Context(), []string{"n1"}, kvdpb.Wish_STATE_DRAINED, false)
			return err
		})
		time.Sleep(10 * time.Second)

		c.start("n2")
		c.waitUntil(20*time.Second, c.nodes["n2"].Ready)
	})
}
