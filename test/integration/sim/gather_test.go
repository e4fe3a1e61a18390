package sim

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// keepSending runs a closed loop of requests on eight clients, and returns how many have succeeded so far.
func keepSending(t *testing.T, c *Cluster, send func(ctx context.Context, cl *client.Client, n int64) error) (sent *atomic.Int64, stop func()) {
	sent = new(atomic.Int64)
	var started atomic.Int64
	var stopped atomic.Bool
	var running sync.WaitGroup
	for i := range 8 {
		cl := c.Connect(fmt.Sprint("app", i), client.Config{})
		running.Go(func() {
			for !stopped.Load() {
				if err := send(timeoutContext(t, recoverTimeout), cl, started.Add(1)); err != nil {
					t.Error(err)
					return
				}
				sent.Add(1)
			}
		})
	}
	return sent, func() {
		stopped.Store(true)
		running.Wait()
	}
}

func clusterMapOf(t *testing.T, cl *client.Client) *client.Map {
	t.Helper()
	m, err := cl.Admin().ClusterMap(timeoutContext(t, recoverTimeout))
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// TestHotKeysAreGathered: two hot counters on different shards move to one within seconds, which multiplies the rate of their
// transactions. The plan and the log say why, one slot moves, and the totals stay exact.
func TestHotKeysAreGathered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 4, Gathers: true, Latency: 10 * time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		admin := c.Connect("admin", client.Config{})
		before := clusterMapOf(t, admin)

		var pairs workload.HotPairs
		pair := workload.NextPairApart(before, 0)
		sent, stop := keepSending(t, c, func(ctx context.Context, cl *client.Client, _ int64) error { return pairs.Increment(ctx, cl, pair) })
		defer stop()
		rate := func() int64 {
			start := sent.Load()
			time.Sleep(time.Second)
			return sent.Load() - start
		}
		slow := rate()

		var causes []string
		for began := time.Now(); workload.PairIsApart(clusterMapOf(t, admin), pair); {
			if time.Since(began) > 10*time.Second {
				t.Fatal("the counters are still on two shards after 10 s")
			}
			members, err := admin.Admin().Members(timeoutContext(t, recoverTimeout))
			if err != nil {
				t.Fatal(err)
			}
			for _, move := range members.Open {
				causes = append(causes, move.Cause)
			}
		}
		time.Sleep(time.Second)
		if fast := rate(); fast < 4*slow {
			t.Errorf("got %d transactions per second after gathering, want four times the earlier %d", fast, slow)
		}
		stop()

		if err := pairs.Check(timeoutContext(t, recoverTimeout), admin); err != nil {
			t.Error(err)
		}
		if moved := countMovedSlots(before, clusterMapOf(t, admin)); moved != 1 {
			t.Errorf("%d slots have moved, want 1", moved)
		}
		if !slices.Contains(causes, messageGathered) {
			t.Errorf("the plan gave the causes %q, want %q", causes, messageGathered)
		}
		logsCause := func(node string) bool {
			log, _ := os.ReadFile(filepath.Join(c.cfg.Dir, node+".log"))
			return strings.Contains(string(log), messageGathered)
		}
		if !slices.ContainsFunc(c.Names(), logsCause) {
			t.Errorf("no node has logged %q", messageGathered)
		}
	})
}

func countMovedSlots(before, after *client.Map) (moved int) {
	for i, owner := range before.Owners {
		if after.Owners[i] != owner {
			moved++
		}
	}
	return moved
}

// TestNoUselessGathering: transactions that queue for one hot key, or for keys with tags, move no slot.
func TestNoUselessGathering(t *testing.T) {
	for name, keysOf := range map[string]func(n int64) (string, string){
		"one hot key": func(n int64) (string, string) { return fmt.Sprint("cold/", n), "hot" },
		"tags":        func(n int64) (string, string) { return fmt.Sprintf("{%d}/hot", n%3), fmt.Sprintf("{%d}/hot", 3+n%2) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, Config{Shards: 4, Gathers: true, Latency: 10 * time.Millisecond})
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				admin := c.Connect("admin", client.Config{})
				before := clusterMapOf(t, admin)

				_, stop := keepSending(t, c, func(ctx context.Context, cl *client.Client, n int64) error {
					first, second := keysOf(n)
					_, err := cl.Txn(ctx, txnOf(client.OpPut(first, nil), client.OpPut(second, nil)))
					return err
				})
				time.Sleep(20 * time.Second)
				stop()

				turns := 0.0
				for _, node := range c.Names() {
					turns += sumMetric(c.gather(node), "kvd_txn_turns_total", "")
				}
				if turns < 100 {
					t.Errorf("%v transactions have queued, want at least 100", turns)
				}
				if moved := countMovedSlots(before, clusterMapOf(t, admin)); moved != 0 {
					t.Errorf("%d slots have moved, want none", moved)
				}
			})
		})
	}
}
