package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// startTarget starts a cluster for one test, and waits until all nodes are ready.
func startTarget(t *testing.T) (*faultTarget, *client.Client) {
	t.Helper()
	x := newTarget(t, rand.New(rand.NewPCG(1, 1)), targetOptions{nodes: 3}, func(*faultTarget) {})
	x.awaitRecovery(t)
	return x, x.connect(client.Config{})
}

func (x *faultTarget) awaitRecovery(t *testing.T) {
	t.Helper()
	if err := x.awaitAllReady(maxRecoveryTime); err != nil {
		t.Fatal(err)
	}
}

func (x *faultTarget) beginFault(t *testing.T, e schedule.Event) (end func()) {
	t.Helper()
	ending, err := x.Begin(e)
	if err != nil {
		t.Fatalf("%v: %v", e, err)
	}
	return func() {
		t.Helper()
		if err := ending(); err != nil {
			t.Fatalf("end of %v: %v", e, err)
		}
	}
}

// awaitSuccess waits until cond returns nil.
func awaitSuccess(t *testing.T, cond func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()
	poll.Eventually(t, cluster.WaitTimeout, 20*time.Millisecond, func() error { return cond(ctx) })
}

// metric returns the value of a node's metric, or 0 if the node has no such metric.
func (x *faultTarget) metric(ctx context.Context, node int, series string) (float64, error) {
	text, err := x.cluster.Metrics(ctx, node)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(text) {
		if value, ok := strings.CutPrefix(line, series+" "); ok {
			return strconv.ParseFloat(strings.TrimSpace(value), 64)
		}
	}
	return 0, nil
}

// leaderOfKey returns the node that leads the shard of a key.
func (x *faultTarget) leaderOfKey(t *testing.T, cl *client.Client, key string) (leader int) {
	t.Helper()
	awaitSuccess(t, func(ctx context.Context) error {
		st, err := cl.Admin().Status(ctx)
		if err != nil {
			return err
		}
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			return err
		}

		for _, s := range st.Shards {
			if s.ID == m.Owners[slot.Of([]byte(key))] {
				leader = x.cluster.Index(s.Leader)
			}
		}
		if leader < 0 {
			return errors.New("the shard has no leader")
		}
		return nil
	})
	return leader
}

func put(t *testing.T, cl *client.Client, key string, bytes int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()
	if _, err := cl.Put(ctx, key, make([]byte, bytes)); err != nil {
		t.Fatalf("put %s: %v", key, err)
	}
}

// TestNetworkFaults: a node is not ready while it is partitioned, even if only one direction is cut. Slow links delay
// puts.
func TestNetworkFaults(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	put(t, cl, "key", 1)
	leader := x.leaderOfKey(t, cl, "key")
	for _, e := range []schedule.Event{
		{Fault: schedule.Partition, Node: leader, CutsOffClients: true},
		{Fault: schedule.OneWayPartition, Node: leader, Inward: []bool{true, true, true, true}},
	} {
		end := x.beginFault(t, e)
		awaitSuccess(t, func(ctx context.Context) error {
			if x.cluster.CheckReady(ctx, leader) == nil {
				return fmt.Errorf("%v: the node is still ready", e)
			}
			return nil
		})
		put(t, cl, "key", 1) // the other nodes still serve
		end()
		x.awaitRecovery(t)
	}

	const delay = 100 * time.Millisecond
	for i := range x.nodeStates {
		defer x.beginFault(t, schedule.Event{Fault: schedule.SlowNetwork, Node: i, Amount: delay})()
	}
	start := time.Now()
	put(t, cl, "key", 1)
	// The client calls the leader, which calls a follower: four delays, there and back.
	if elapsed := time.Since(start); elapsed < 4*delay {
		t.Errorf("a put over links of %v took %v", delay, elapsed)
	}
}

// TestDiskFaults: a node exits if a write fails, and works again after the fault. If it notices a full disk before its next
// write, it reports that and keeps running. (test/e2e/process tests disks that hang.)
func TestDiskFaults(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	kinds := []schedule.Fault{schedule.BadDisk}
	if x.disks != nil {
		kinds = append(kinds, schedule.FullDisk)
	}

	for _, fault := range kinds {
		put(t, cl, "key", 1)
		victim := x.leaderOfKey(t, cl, "key")
		end := x.beginFault(t, schedule.Event{Fault: fault, Node: victim})
		i, exited := 0, false
		awaitSuccess(t, func(ctx context.Context) error {
			i++
			put(t, cl, fmt.Sprint("key", i), 16<<10)
			full, err := x.metric(ctx, victim, "kvd_disk_nearly_full")
			exited = err != nil && ctx.Err() == nil
			if exited || (fault == schedule.FullDisk && full == 1) {
				return nil
			}
			return fmt.Errorf("%s: the node has not noticed the fault", fault)
		})

		end() // end also checks how the node has ended
		x.awaitRecovery(t)
		if exited && x.nodeStates[victim].diskFailed {
			t.Errorf("%s has not been started again after %s", x.cluster.Node(victim).Name, fault)
		}
	}
}

// TestSlowFaults: puts take longer if all disks are slow, or if all processes are paused for a part of each second.
func TestSlowFaults(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	const delay = 300 * time.Millisecond
	for _, e := range []schedule.Event{
		{Fault: schedule.SlowDisk, Amount: delay, OneIn: 1},
		{Fault: schedule.SlowCPU},
	} {
		put(t, cl, "key", 1)
		var ends []func() error
		for e.Node = range x.nodeStates {
			end, err := x.Begin(e)
			if err != nil {
				t.Fatalf("%v: %v", e, err)
			}
			ends = append(ends, end)
		}

		ended := make(chan struct{})
		begun := time.Now()
		time.AfterFunc(delay, func() {
			defer close(ended)
			for _, end := range ends {
				// A put does not wait for the slowest follower, so one disk may have had no effect.
				if err := end(); err != nil && !errors.Is(err, schedule.ErrNoEffect) {
					t.Errorf("end of %v: %v", e, err)
				}
			}
		})

		put(t, cl, "key", 1)
		if elapsed := time.Since(begun); elapsed < delay {
			t.Errorf("%s: a put took only %v", e.Fault, elapsed)
		}
		<-ended
	}
}

// TestClockFaults: a node reports that its clock is wrong.
func TestClockFaults(t *testing.T) {
	t.Parallel()
	x, _ := startTarget(t)
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		end := x.beginFault(t, schedule.Event{Fault: schedule.ClockJump, Node: 0, Amount: skew})
		awaitSuccess(t, func(ctx context.Context) error {
			off, err := x.metric(ctx, 0, "kvd_clock_offset_seconds")
			if err == nil && (time.Duration(off*float64(time.Second))-skew).Abs() > time.Minute {
				err = fmt.Errorf("the reported offset is %v s", off)
			}
			return err
		})
		end()
	}
}

// TestHandOver: after the leader transfers leadership of its shards, another node leads.
func TestHandOver(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	put(t, cl, "key", 1)
	old := x.leaderOfKey(t, cl, "key")
	// Raft may abort a transfer that takes too long, and allows the next one only after a while.
	awaitSuccess(t, func(context.Context) error {
		x.beginFault(t, schedule.Event{Fault: schedule.HandOver, Node: old})
		if now := x.leaderOfKey(t, cl, "key"); now == old {
			return fmt.Errorf("node %d still leads", now)
		}
		return nil
	})
}

// TestSnapshot: a node that was down while many entries were written gets a snapshot.
func TestSnapshot(t *testing.T) {
	t.Parallel()
	x, cl := startTarget(t)
	const absent = 2

	// Leaders trim their logs in the background. If the node is back before that, it catches up without a snapshot.
	poll.Eventually(t, cluster.WaitTimeout, 0, func() error {
		end := x.beginFault(t, schedule.Event{Fault: schedule.LongCrash, Node: absent})
		for i := range 3 * shardCount * logEntries {
			put(t, cl, fmt.Sprint("key", i), 2<<10)
		}
		end()
		x.awaitRecovery(t)

		ctx, cancel := context.WithTimeout(t.Context(), maxRecoveryTime)
		defer cancel()
		if err := check.Replicas(ctx, cl); err != nil { // waits until the node has caught up
			t.Fatal(err)
		}
		n, err := x.metric(ctx, absent, `kvd_peer_received_messages_total{lane="snapshot"}`)
		if err == nil && n == 0 {
			err = errors.New("the node has received no snapshot")
		}
		return err
	})
}

// TestPausedLeader: a leader is paused for longer than the TTL of a lease, and still leads afterwards, because there is
// no other node. It must not expire the lease immediately, because it could not receive renewals during the pause.
func TestPausedLeader(t *testing.T) {
	t.Parallel()
	const ttl = 10 * time.Second // long enough that the lease does not end before the pause, even on a busy machine
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	cl := c.Client()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()
	lease, err := cl.Grant(ctx, ttl)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := cl.Put(ctx, "k", nil, client.WithLease(lease)); err != nil {
		t.Fatal(err)
	}

	c.Pause(0)
	time.Sleep(ttl + 2*time.Second)
	c.Resume(0)
	time.Sleep(250 * time.Millisecond) // let messages sent during the pause arrive
	if _, err := cl.KeepAlive(ctx, lease); err != nil {
		t.Errorf("renew after the pause of the leader: %v", err)
	}
	if _, err := cl.Get(ctx, "k"); err != nil {
		t.Error(err)
	}

	awaitSuccess(t, func(ctx context.Context) error { // the client no longer renews the lease
		_, err := cl.Get(ctx, "k")
		if errors.Is(err, client.ErrNotFound) {
			return nil
		}
		return errors.Join(errors.New("the key has outlived its lease"), err)
	})
}
