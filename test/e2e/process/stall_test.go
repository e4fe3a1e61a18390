package process

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/disk"
)

// TestStallingDisk: if the disk of a leader stalls, another node has to take over, although the leader still sends
// heartbeats. Watches continue with the new leader. When the disk works again, the node is healthy, and no write is lost.
// TestHungLeader in test/integration/sim checks how soon writes and watches continue.
func TestStallingDisk(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	disks := make([]*disk.Disk, 3)
	for i := range disks {
		var err error
		disks[i], err = disk.New(dir, fmt.Sprintf("disk%d", i+1), 512<<20)
		if errors.Is(err, disk.ErrUnsupported) {
			t.Skipf("cannot make a disk that stalls: %v", err)
		} else if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := disks[i].Close(); err != nil {
				t.Error(err)
			}
		})
	}

	c := cluster.New(t, cluster.Options{Shards: 1})
	for i, d := range disks {
		c.Node(i).DataDir = filepath.Join(d.Dir(), "data")
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)

	cl := c.Client()
	ctx, cancel := context.WithTimeout(t.Context(), 2*cluster.WaitTimeout)
	defer cancel()
	const key = "key"
	put := func(value string) client.PutResult {
		t.Helper()
		res, err := cl.Put(ctx, key, []byte(value))
		if err != nil {
			t.Fatalf("put %q: %v", value, err)
		}
		return res
	}
	first := put("before")

	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()
	watchedValues := make(chan string)
	watching.Go(func() {
		for u, err := range cl.Watch(ctx, client.Key(key), client.FromRevision(first.Revision)) {
			if err != nil {
				return // ctx has ended
			}
			for _, e := range u.Events {
				select {
				case watchedValues <- string(e.KV.Value):
				case <-ctx.Done():
				}
			}
		}
	})

	wantWatched := func(want string) {
		t.Helper()
		select {
		case got := <-watchedValues:
			if got != want {
				t.Errorf("watched %q, want %q", got, want)
			}
		case <-ctx.Done():
			t.Errorf("watched nothing, want %q", want)
		}
	}
	wantWatched("before")
	shard, leader := shardAndLeaderOf(ctx, t, cl, key)
	stalled := c.Index(leader)

	if err := disks[stalled].Freeze(); err != nil {
		t.Fatal(err)
	}
	thaw := sync.OnceFunc(func() {
		if err := disks[stalled].Thaw(); err != nil {
			t.Error(err)
		}
	})
	// While the disk is frozen, the process cannot end, and the disk cannot be unmounted.
	defer thaw()
	defer time.AfterFunc(3*cluster.WaitTimeout, thaw).Stop()

	began := time.Now()
	put("while it stalls")
	t.Logf("a write took %v after the leader's disk stalled", time.Since(began))
	wantWatched("while it stalls")
	t.Logf("a watch received the write %v after the leader's disk stalled", time.Since(began))

	if kv, err := cl.Get(ctx, key); err != nil || string(kv.Value) != "while it stalls" {
		t.Errorf("get: %+v, %v", kv, err)
	}
	if _, now := shardAndLeaderOf(ctx, t, cl, key); now == leader {
		t.Errorf("shard %d is still led by %s, whose disk stalls", shard, leader)
	}

	thaw()
	c.WaitHealthy(cluster.WaitTimeout)
	put("after")
	wantWatched("after")
	if kv, err := cl.Get(ctx, key); err != nil || string(kv.Value) != "after" {
		t.Errorf("get: %+v, %v", kv, err)
	}
}

// shardAndLeaderOf returns the shard of a key, and the name of the node that leads it.
func shardAndLeaderOf(ctx context.Context, t *testing.T, cl *client.Client, key string) (shard uint32, leader string) {
	t.Helper()
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		t.Fatal(err)
	}
	shard = m.Owners[slot.Of([]byte(key))]

	eventually(t, func() bool { // there may be an election
		st, err := cl.Admin().Status(ctx)
		if err != nil {
			t.Fatal(err)
		}
		for _, sh := range st.Shards {
			if sh.ID == shard {
				leader = sh.Leader
			}
		}
		return leader != ""
	})
	return shard, leader
}
