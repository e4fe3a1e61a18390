package sim

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// awaitLeader waits until one of the nodes serves a linearizable read, and returns it.
func awaitLeader(t *testing.T, c *Cluster, key string, names ...string) string {
	t.Helper()
	for range 1000 {
		for _, name := range names {
			if _, err := readFromNode(t.Context(), c, name, key); err == nil {
				return name
			}
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatalf("none of %v leads", names)
	return ""
}

// readFromNode reads a key from one node, without a retry.
func readFromNode(ctx context.Context, c *Cluster, name, key string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	resp, err := c.KV(name).Get(ctx, &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(key)}})
	return string(resp.GetKv().GetValue()), err
}

// TestDeposedLeader starts a leadership transfer, and partitions the leader before it learns the result. Its successor is
// elected immediately and writes, but the old leader still believes for a while that it leads. It must not return the old
// value.
func TestDeposedLeader(t *testing.T) {
	const key = "key"
	for range 5 {
		synctest.Test(t, func(t *testing.T) {
			c := Start(t, Config{Shards: 1})
			defer c.Close()
			names := c.Names()
			c.WaitReady(20*time.Second, names...)
			ctx := timeoutContext(t, time.Minute)
			if err := c.Put(ctx, names, key, "old"); err != nil {
				t.Fatal(err)
			}
			old := awaitLeader(t, c, key, names...)
			rest := c.NamesExcept(old)

			// Only delay messages at first, because the leader needs responses to choose its successor.
			for _, name := range rest {
				c.Net.SetLatency(name, old, 50*time.Millisecond)
			}
			handOver, cancel := context.WithCancel(ctx)
			done := make(chan struct{})
			go func() {
				defer close(done)
				_ = c.Node(old).HandOver(handOver) // it cannot receive the result
			}()
			defer func() { cancel(); <-done }()

			awaitLeader(t, c, key, rest...)
			for _, name := range rest {
				c.Net.Block(name, old)
			}
			if err := c.Put(ctx, rest, key, "new"); err != nil {
				t.Fatal(err)
			}
			if c.Metric(old, "kvd_shard_leader", "1") != 1 {
				t.Fatal("the old leader has stepped down before the write, so its reads would prove nothing")
			}

			for range 20 {
				if value, err := readFromNode(ctx, c, old, key); err == nil && value != "new" {
					t.Errorf("the deposed leader returns %q", value)
				}
				time.Sleep(20 * time.Millisecond)
			}
			c.Net.Heal()
		})
	}
}

// TestReadAfterFailover crashes a leader just after a write. Its followers learn that the write is committed only
// with the next message. So the new leader must not serve reads before it has committed an entry of its own.
func TestReadAfterFailover(t *testing.T) {
	const key = "key"
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, Latency: 15 * time.Millisecond})
		defer c.Close()
		names := c.Names()
		for i := range 10 {
			c.WaitReady(20*time.Second, names...)
			old := awaitLeader(t, c, key, names...)
			want := strconv.Itoa(i)
			if err := c.Put(timeoutContext(t, time.Minute), []string{old}, key, want); err != nil {
				t.Fatal(err)
			}

			c.Crash(old)
			for _, deadline := 0, time.Now().Add(10*time.Second); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
				for _, name := range names {
					if name == old {
						continue
					}
					if value, err := readFromNode(t.Context(), c, name, key); err == nil && value != want {
						t.Errorf("after %s was acknowledged, %s returns %q", want, name, value)
					} else if err == nil {
						deadline = time.Now()
					}
				}
			}
			c.StartNode(old)
		}
	})
}
