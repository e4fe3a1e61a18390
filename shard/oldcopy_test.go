package shard

import (
	"errors"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// copyDir copies a node's data directory.
func (c *cluster) copyDir(from, to string) {
	c.t.Helper()
	if err := os.CopyFS(filepath.Join(c.dir, to), os.DirFS(filepath.Join(c.dir, from))); err != nil {
		c.t.Fatal(err)
	}
}

// returnToOldCopy makes n1 and n2 acknowledge writes while n3 is away. Then n1 continues from an older copy of its
// directory, together with n3, so that only n2 has the writes.
func (c *cluster) returnToOldCopy(between func(), end func(name string)) {
	c.start()
	c.awaitReady()
	c.put(1, c.keyInShard(1, 0), []byte("before"))
	c.close("n1")
	c.copyDir("n1", "copy")
	c.start()
	c.awaitReady()
	time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred

	c.close("n3")
	between()
	for i := range 20 {
		c.put(1, c.keyInShard(1, i), []byte("acknowledged"))
	}

	c.close("n1")
	end("n2")
	n1 := filepath.Join(c.dir, "n1")
	if err := errors.Join(os.RemoveAll(n1), os.Rename(filepath.Join(c.dir, "copy"), n1)); err != nil {
		c.t.Fatal(err)
	}
	c.changeAddresses("n1", "n3")
	c.start("n1", "n3")
	c.awaitReady()
}

// changeAddresses changes the addresses of stopped nodes, and passes them to all nodes that start from now on.
func (c *cluster) changeAddresses(names ...string) {
	c.initialCluster = maps.Clone(c.initialCluster)
	for _, name := range names {
		l := c.net.listen(name)
		c.listeners[name], c.initialCluster[name] = l, l.Addr().String()
	}
}

// TestOldCopyOfADisk: a node that has acknowledged writes does not let a leader without them remove these writes. It
// says so, stops and keeps its data, and the others go on.
func TestOldCopyOfADisk(t *testing.T) {
	for _, shutdown := range []string{"killed", "stopped"} {
		t.Run(shutdown, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
				c.returnToOldCopy(func() {}, func(name string) {
					if shutdown == "killed" {
						c.crashMachine(net, name)
					} else {
						c.close(name)
					}
				})
				c.put(1, c.keyInShard(1, 0), []byte("after"))

				for range 2 { // a supervisor starts it again
					c.start("n2")
					n2 := c.nodes["n2"]
					c.waitUntil(10*time.Second, func() error {
						if n2.Err() == nil {
							return errors.New("n2 takes the others' log for its own")
						}
						return nil
					})
					if err := n2.Err(); !errors.Is(err, ErrReplaced) {
						t.Fatalf("n2 ended: %v, want ErrReplaced", err)
					}
					r, _ := n2.Replica(1)
					if _, last := entriesOf(t, r); last < 20 {
						t.Fatalf("n2 has kept %d entries", last)
					}
					c.crashMachine(net, "n2")
				}

				c.put(1, c.keyInShard(1, 1), []byte("after"))
				if v := c.get(1, c.keyInShard(1, 0)); v != "after" {
					t.Errorf("got %q", v)
				}
			})
		})
	}
}

// TestOldCopyIsNoticed: the leader reports that a node has returned without entries that it had acknowledged, before
// anything is lost.
func TestOldCopyIsNoticed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var logs syncBuffer
		c.configure = func(cfg *Config) { cfg.Logger = slog.New(slog.NewTextHandler(&logs, nil)) }
		c.start()
		c.awaitReady()

		m, _ := c.nodes["n1"].clusterMap.Get()
		replicas := m.Replicas(1)
		old := replicas[len(replicas)-1] // the last replica leads only if no other can
		c.close(old)
		c.copyDir(old, "copy")
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // leaders are where they are preferred

		for i := range 20 {
			c.put(1, c.keyInShard(1, i), []byte("acknowledged"))
		}
		time.Sleep(time.Second) // until all replicas have the writes
		c.close(old)
		const noticed = "is missing entries that it had acknowledged"
		if strings.Contains(logs.String(), noticed) {
			t.Errorf("too early:\n%s", logs.String())
		}

		dir := filepath.Join(c.dir, old)
		if err := errors.Join(os.RemoveAll(dir), os.Rename(filepath.Join(c.dir, "copy"), dir)); err != nil {
			t.Fatal(err)
		}
		c.start()
		c.awaitReady()
		c.waitUntil(10*time.Second, func() error {
			if !strings.Contains(logs.String(), noticed) {
				return errors.New("no leader says that " + old + " has forgotten entries")
			}
			return nil
		})
	})
}

// syncBuffer is a buffer for several writers.
type syncBuffer struct {
	mu  sync.Mutex
	buf strings.Builder
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// TestOldCopyInTheSameTerm: nodes that have forgotten writes start the same term again, so their new entries have the
// same index and term as the forgotten ones. The new entries must not be mistaken for the forgotten ones.
func TestOldCopyInTheSameTerm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		var term uint64
		c.returnToOldCopy(func() {
			time.Sleep(time.Second) // otherwise n3 might be elected
			r := c.leader(1)
			if err := c.nodes[r.Member().Node].handOver(t.Context(), r); err != nil {
				t.Fatal(err)
			}
			_, term = c.leader(1).Leader()
		}, func(name string) { c.close(name) })
		c.put(1, c.keyInShard(1, 0), []byte("after"))
		if _, now := c.leader(1).Leader(); now != term {
			t.Fatalf("term %d, not %d again: the test tests nothing", now, term)
		}

		c.start("n2")
		c.waitUntil(10*time.Second, func() error {
			for _, n := range c.nodes {
				if errors.Is(n.Err(), ErrReplaced) {
					return nil
				}
			}
			return errors.New("no node has noticed")
		})
	})
}

func entriesOf(t *testing.T, r *Replica) (first, last uint64) {
	t.Helper()
	first, err := r.Log().FirstIndex()
	if err != nil {
		t.Fatal(err)
	}
	last, err = r.Log().LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	return first, last
}

// TestDuplicateNodeStops: two processes run as the same node. The others accept the one that was there first. The
// second one reports the address of the first, and stops.
func TestDuplicateNodeStops(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		c.close("n1")
		c.copyDir("n1", "copy")
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // leaders are where they are preferred
		epoch, first := c.nodes["n2"].Map().Epoch, c.nodes["n1"]

		cfg := c.config("n1")
		cfg.Dir, cfg.Listener = filepath.Join(c.dir, "copy"), c.net.listen("n1")
		second, err := Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer second.Close(t.Context())
		c.waitUntil(10*time.Second, func() error {
			c.put(1, c.keyInShard(1, 0), []byte("v"))
			if second.Err() == nil {
				return errors.New("the second process goes on")
			}
			return nil
		})

		if err := second.Err(); !errors.Is(err, ErrTwin) || !strings.Contains(err.Error(), first.cfg.AdvertisePeer) {
			t.Errorf("the second process ended: %v", err)
		}
		if err := first.Ready(); err != nil {
			t.Errorf("the first one: %v", err)
		}
		if now := c.nodes["n2"].Map().Epoch; now != epoch {
			t.Errorf("the cluster map went from epoch %d to %d", epoch, now)
		}
	})
}
