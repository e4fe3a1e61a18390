package process

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// writeRecorder writes rising numbers to keys, and records them, to check later that no acknowledged write is lost.
type writeRecorder struct {
	mu        sync.Mutex     // guards the fields below
	lastAcked map[string]int // by key
	lastSent  map[string]int // by key
	ackCount  int
}

// write writes until ctx ends. No other writer uses the same keys, so each key must have its last acknowledged value or a
// later one.
func (c *writeRecorder) write(ctx context.Context, cl *client.Client, writer int) {
	for i := 1; ctx.Err() == nil; i++ {
		key := fmt.Sprintf("w%d/k%d", writer, i%50)
		c.mu.Lock()
		c.lastSent[key] = i
		c.mu.Unlock()
		// The last write may finish after ctx has ended, so that its outcome is known.
		_, err := cl.Put(context.WithoutCancel(ctx), key, []byte(strconv.Itoa(i)))
		if err != nil {
			continue
		}
		c.mu.Lock()
		c.lastAcked[key] = i
		c.ackCount++
		c.mu.Unlock()
	}
}

// checkValues checks that each key has a value between its last acknowledged and its last sent one.
func (c *writeRecorder) checkValues(t *testing.T, cl *client.Client) {
	t.Helper()
	if len(c.lastAcked) == 0 {
		t.Fatal("no write was acknowledged")
	}
	for key, acked := range c.lastAcked {
		kv, err := cl.Get(t.Context(), key)
		if err != nil {
			t.Errorf("get %s, which was acknowledged with %d: %v", key, acked, err)
			continue
		}
		got, err := strconv.Atoi(string(kv.Value))
		if err != nil || got < acked || got > c.lastSent[key] {
			t.Errorf("%s = %q, want between %d (acknowledged) and %d (sent)", key, kv.Value, acked, c.lastSent[key])
		}
	}
	t.Logf("%d keys verified", len(c.lastAcked))
}

// startWriters starts n writers, and returns once a write was acknowledged. stop waits until they have finished.
func (c *writeRecorder) startWriters(t *testing.T, cl *client.Client, n int) (stop func()) {
	acks := func() int {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.ackCount
	}
	before := acks()

	ctx, cancel := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for w := range n {
		writers.Go(func() { c.write(ctx, cl, w) })
	}
	eventually(t, func() bool { return acks() > before })
	return func() { cancel(); writers.Wait() }
}

func newWriteRecorder() *writeRecorder {
	return &writeRecorder{lastAcked: make(map[string]int), lastSent: make(map[string]int)}
}

// TestKillNodesUnderLoad: no acknowledged write is lost when random nodes are killed while clients write.
func TestKillNodesUnderLoad(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	c := cluster.Start(t, cluster.Options{})
	cl := c.Client()
	written := newWriteRecorder()
	stop := written.startWriters(t, cl, 8)
	for range 5 {
		victim := r.IntN(3)
		time.Sleep(time.Duration(200+r.IntN(500)) * time.Millisecond)
		c.Kill(victim)
		time.Sleep(time.Duration(r.IntN(1500)) * time.Millisecond)
		c.StartNode(victim)
		c.WaitHealthy(cluster.WaitTimeout)
	}
	stop()
	written.checkValues(t, cl)
	checkDisk(t, cl)
}

// TestKillWholeCluster: no acknowledged write is lost when all nodes are killed simultaneously, twice.
func TestKillWholeCluster(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	cl := c.Client()
	written := newWriteRecorder()
	for range 2 {
		stop := written.startWriters(t, cl, 8)
		time.Sleep(1500 * time.Millisecond)
		for i := range 3 {
			c.Kill(i)
		}
		for i := range 3 {
			c.StartNode(i)
		}
		c.WaitHealthy(cluster.WaitTimeout)
		stop()
		written.checkValues(t, cl)
	}
	checkDisk(t, cl)
}

// TestRollingRestart: no write fails while one node after the other is stopped and started, because each hands over its
// shards. TestHandOverOnClose checks in virtual time how long the writes take.
func TestRollingRestart(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	cl := c.Client()
	written := newWriteRecorder()
	stop := written.startWriters(t, cl, 4)
	for i := range 3 {
		c.Stop(i)
		c.StartNode(i)
		c.WaitHealthy(cluster.WaitTimeout)
	}
	stop()
	for key, sent := range written.lastSent {
		if written.lastAcked[key] != sent {
			t.Errorf("%s: a put failed during a rolling restart", key)
		}
	}
	written.checkValues(t, cl)
}

// TestOneNodeKeepsItsData: a cluster of one node has all keys after each restart.
func TestOneNodeKeepsItsData(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	cl := c.Client()
	for i := range 3 {
		if _, err := cl.Put(t.Context(), fmt.Sprintf("k%d", i), []byte("v")); err != nil {
			t.Fatal(err)
		}

		if i == 1 {
			c.Stop(0)
		} else {
			c.Kill(0)
		}
		c.StartNode(0)
		c.WaitHealthy(cluster.WaitTimeout)

		for k := range i + 1 {
			if _, err := cl.Get(t.Context(), fmt.Sprintf("k%d", k)); err != nil {
				t.Fatalf("after restart %d: get k%d: %v", i, k, err)
			}
		}
	}
	checkDisk(t, cl)
}

// TestNoQuorum: when two of three nodes are dead, writes and linearizable reads fail, but stale reads succeed. When the
// nodes are back, writes succeed again.
func TestNoQuorum(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	cl := c.Client()
	if _, err := cl.Put(t.Context(), "k", []byte("v")); err != nil {
		t.Fatal(err)
	}
	awaitReplicasCaughtUp(t, cl)

	c.Kill(1)
	c.Kill(2)
	impatient := c.Connect(client.Config{Timeout: 3 * time.Second}) // without a quorum, calls take this long

	if _, err := impatient.Put(t.Context(), "k", []byte("w")); !errors.Is(err, client.ErrUnavailable) && !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("put without a quorum: %v", err)
	}
	if kv, err := impatient.Get(t.Context(), "k"); err == nil {
		t.Errorf("a linearizable get without a quorum returned %q", kv.Value)
	}
	kv, err := cl.Get(t.Context(), "k", client.Stale())
	if err != nil || string(kv.Value) != "v" {
		t.Errorf("stale get without a quorum: %q, %v", kv.Value, err)
	}

	c.StartNode(1)
	c.StartNode(2)
	c.WaitHealthy(cluster.WaitTimeout)
	if _, err := cl.Put(t.Context(), "k", []byte("x")); err != nil {
		t.Errorf("put after the quorum is back: %v", err)
	}
}

// awaitReplicasCaughtUp waits until all replicas have applied everything that their leaders had applied at the first call of
// Status. Until then, stale reads may miss acknowledged writes.
func awaitReplicasCaughtUp(t *testing.T, cl *client.Client) {
	t.Helper()
	applied := make(map[uint32]uint64) // by the leader of each shard, at the first call
	caughtUp := func() bool {
		st, err := cl.Admin().Status(t.Context())
		if err != nil {
			return false
		}
		allApplied := true
		for _, sh := range st.Shards {
			if applied[sh.ID] == 0 && sh.Leader != "" {
				applied[sh.ID] = sh.Applied
			}
			for _, r := range sh.Replicas {
				allApplied = allApplied && applied[sh.ID] > 0 && r.Applied >= applied[sh.ID]
			}
		}
		return allApplied
	}

	for end := time.Now().Add(cluster.WaitTimeout); !caughtUp(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("the replicas did not catch up")
		}
	}
}

// checkDisk checks that all records on the disks of all nodes are valid.
func checkDisk(t *testing.T, cl *client.Client) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		reports, err := cl.Admin().CheckDisk(t.Context())
		if err != nil {
			t.Fatalf("check disk: %v", err)
		}
		if len(reports) == 0 {
			t.Fatal("check disk returned no reports")
		}

		for _, r := range reports {
			if r.Err != nil && isInterrupted(r.Err.Error()) {
				return fmt.Errorf("check disk: %+v", r)
			}
			if !r.OK() {
				t.Fatalf("check disk: %+v", r)
			}
		}
		return nil
	})
}
