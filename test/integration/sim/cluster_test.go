package sim

import (
	"cmp"
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
)

// timeoutContext returns a context that ends after d of virtual time.
func timeoutContext(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// put writes a key, and returns the revision of the write.
func put(t *testing.T, cl *client.Client, key, value string) uint64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), recoverTimeout)
	defer cancel()
	res, err := cl.Put(ctx, key, []byte(value), client.AllowReserved())
	if err != nil {
		t.Fatal(err)
	}
	return res.Revision
}

// withSettledCluster runs a test once the leaders are on their preferred nodes. Links have a latency of 1 ms by default.
func withSettledCluster(t *testing.T, cfg Config, test func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c, cl, m := startWithClient(t, cfg)
		defer c.Close()
		test(t, c, cl, m)
	})
}

// startWithClient is withSettledCluster for a test that is already in a bubble. The caller closes the cluster.
func startWithClient(t *testing.T, cfg Config) (*Cluster, *client.Client, *client.Map) {
	t.Helper()
	cfg.Latency = cmp.Or(cfg.Latency, time.Millisecond)
	c := Start(t, cfg)
	c.WaitReady(time.Minute, c.Names()[:len(c.nodes)]...) // without the joiners
	time.Sleep(10 * time.Second)

	cl := c.Connect("app", client.Config{})
	m, err := cl.Admin().ClusterMap(t.Context())
	noError(t, err)
	return c, cl, m
}

// noError ends the test if err is not nil.
func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// tagOnShard returns a tagged prefix whose keys are on a shard.
func tagOnShard(m *client.Map, id uint32) string { return "{" + check.KeyPerShard(m, "tag")[id] + "}/" }

// removeShardAndWait removes a shard, and waits until the remaining ones own its slots.
func removeShardAndWait(t *testing.T, cl *client.Client, id uint32, remaining ...uint32) {
	t.Helper()
	_, _, err := cl.Admin().Reshard(t.Context(), client.ShardChange{Remove: []uint32{id}}, false)
	noError(t, err)
	noError(t, check.AwaitShards(timeoutContext(t, 2*time.Minute), cl, remaining...))
}

// setSyncDelays sets how long a sync takes on every node.
func (c *Cluster) setSyncDelays(d time.Duration) {
	for _, name := range c.Names() {
		c.Disk(name).SetSyncDelay(d)
	}
}

// leaderOfShard returns the node that leads a shard, or "" if none does.
func (c *Cluster) leaderOfShard(shard int) string {
	for _, name := range c.Names() {
		if c.Metric(name, "kvd_shard_leader", fmt.Sprint(shard)) == 1 {
			return name
		}
	}
	return ""
}

// unlessShort returns the size of a test. make test and make race use the short one.
func unlessShort[T any](full, short T) T {
	if testing.Short() {
		return short
	}
	return full
}

// TestElectWritePartitionRecover partitions one node after the other, and then all from each other. No write may be lost,
// a partitioned node must not serve requests, and without a majority nothing may be acknowledged.
func TestElectWritePartitionRecover(t *testing.T) {
	began := time.Now()
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		c := Start(t, Config{})
		defer c.Close()
		names := c.Names()
		t.Logf("ready after %s", c.WaitReady(20*time.Second, names...))

		want := map[string]string{}
		write := func(through []string, round int) {
			t.Helper()
			for i := range 10 {
				key, value := fmt.Sprintf("key%d", i), fmt.Sprintf("value%d.%d", round, i)
				if err := c.Put(timeoutContext(t, 20*time.Second), through, key, value); err != nil {
					t.Fatalf("round %d: put: %v", round, err)
				}
				want[key] = value
			}
		}
		check := func(through []string) {
			t.Helper()
			for key, value := range want {
				got, err := c.Get(timeoutContext(t, 20*time.Second), through, key)
				if err != nil || got != value {
					t.Fatalf("%s is %q, %v; want %q", key, got, err, value)
				}
			}
		}

		write(names, 0)
		check(names)
		for round, cut := range names {
			rest := c.NamesExcept(cut)
			c.Net.Partition([]string{cut}, rest)
			write(rest, round+1)
			check(rest)
			// The partitioned node must neither write nor read, although its clients reach it.
			if err := c.Put(timeoutContext(t, 5*time.Second), []string{cut}, "lost", "x"); err == nil {
				t.Fatalf("%s, partitioned, acknowledged a write", cut)
			}
			if got, err := c.Get(timeoutContext(t, 5*time.Second), []string{cut}, "key1"); err == nil {
				t.Fatalf("%s, partitioned, served a linearizable read with %q", cut, got)
			}
			c.Net.Heal()
			t.Logf("%s is back after %s", cut, c.WaitReady(30*time.Second, names...))
			check(names)
		}

		// Partition all nodes from each other, so that no majority is left.
		c.Net.Partition(names[:1], names[1:])
		c.Net.Partition(names[1:2], names[2:])
		if err := c.Put(timeoutContext(t, time.Minute), names, "nowhere", "x"); err == nil {
			t.Fatal("a write without a quorum was acknowledged")
		}
		c.Net.Heal()
		c.WaitReady(30*time.Second, names...)
		write(names, 9)
		check(names)

		// Let leaders confirm their leadership for a while without writes.
		time.Sleep(unlessShort(10*time.Minute, time.Minute))
		check(names)
		t.Logf("%s of virtual time", time.Since(start))
	})
	t.Logf("%s of real time", time.Since(began))
}

// TestRollingRestart restarts one node after the other while clients write.
func TestRollingRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3})
		defer c.Close()
		names := c.Names()
		c.WaitReady(20*time.Second, names...)
		for i, name := range names {
			c.StopNode(name)
			if err := c.Put(timeoutContext(t, 20*time.Second), c.NamesExcept(name), "k", fmt.Sprint(i)); err != nil {
				t.Fatal(err)
			}
			c.StartNode(name)
			c.WaitReady(30*time.Second, names...)
			if got, err := c.Get(timeoutContext(t, 20*time.Second), names, "k"); err != nil || got != fmt.Sprint(i) {
				t.Fatalf("k is %q, %v; want %d", got, err, i)
			}
		}
	})
}
