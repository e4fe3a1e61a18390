package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
)

// TestDisksFillUp checks that a cluster accepts all writes while most disks have free space, and that nodes with a full
// disk lead no shard. When most disks are full, it must reject puts with the reason, but execute everything that frees
// space. It must accept puts again when there is free space.
func TestDisksFillUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 3, Shards: 2})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})
		ctx := t.Context()

		const size = 10 << 30
		setFree := func(names []string, bytes int64) {
			for _, name := range names {
				c.disks[name].SetSpace(bytes, size)
			}
		}
		check := func(step string, err error) {
			t.Helper()
			if err != nil {
				t.Errorf("%s: %v", step, err)
			}
		}
		put := func(key string) error { return putWithTimeout(cl, key, []byte("v"), 5*time.Second) }

		check("put", put("a"))
		check("put", put("b"))
		lease, err := cl.Grant(ctx, time.Hour)
		check("grant", err)
		lock, err := cl.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Hour})
		check("lock", err)

		setFree([]string{"n1"}, 10<<20)
		time.Sleep(10 * time.Second)
		check("put while one disk is full", put("c"))
		if n := c.Metric("n1", "kvd_shard_leader", "1") + c.Metric("n1", "kvd_shard_leader", "2"); n != 0 {
			t.Errorf("the node with the full disk leads %v shards", n)
		}

		setFree([]string{"n2"}, 10<<20)
		time.Sleep(5 * time.Second)
		if err := put("d"); !errors.Is(err, client.ErrOverloaded) || !strings.Contains(err.Error(), "disk is nearly full: node n") {
			t.Errorf("put while two of three disks are full: %v", err)
		}
		_, err = cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpDelete("a"), client.OpDelete("c")}})
		check("a transaction that deletes", err)
		_, err = cl.Delete(ctx, "b")
		check("delete", err)
		_, err = cl.AcquireLock(ctx, "boss", client.LockRequest{TTL: time.Hour, Value: []byte("10.0.0.1:80")})
		check("a lock with an address", err)
		long := timeoutContext(t, 5*time.Second)
		if _, err := cl.AcquireLock(long, "long", client.LockRequest{TTL: time.Hour, Value: make([]byte, 60<<10)}); !errors.Is(err, client.ErrOverloaded) {
			t.Errorf("a lock with a long value while two of three disks are full: %v", err)
		}
		check("release", cl.ReleaseLock(ctx, "lock", lock.Token))
		check("revoke", cl.Revoke(ctx, lease))
		_, err = cl.Admin().Compact(ctx, client.Compaction{})
		check("compact", err)

		setFree([]string{"n1", "n2"}, 5<<30)
		time.Sleep(5 * time.Second)
		check("put with free space again", put("d"))
	})
}

// TestFullDisksOfSomeShards checks that a node with a full disk transfers leadership of all shards whose other replicas have free
// space, even if another shard has no such replicas.
func TestFullDisksOfSomeShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 4, Shards: 4})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)

		shards := c.Node("n1").Map().Shards
		// With two of its three replicas on full disks, the first shard takes no data. Each other shard may have one
		// replica there.
		full := shards[0].Replicas[:2]
		for _, name := range full {
			c.disks[name].SetSpace(10<<20, 10<<30)
		}
		time.Sleep(10 * time.Second)

		others := 0
		for _, s := range shards {
			withSpace := slices.DeleteFunc(slices.Clone(s.Replicas), func(name string) bool { return slices.Contains(full, name) })
			if len(withSpace) < 2 {
				continue
			}
			others++
			for _, name := range full {
				if c.Metric(name, "kvd_shard_leader", fmt.Sprint(s.Id)) > 0 {
					t.Errorf("node %s leads shard %d, although its disk is full and %v have space", name, s.Id, withSpace)
				}
			}
		}
		if others == 0 {
			t.Errorf("all shards are on the nodes %v", full)
		}
	})
}

// TestDisksNearlyFullTogether checks that no more puts are accepted when the first disk is nearly full, unless the
// other disks have clearly more free space. If the cluster accepted such puts, the first replica would be left behind,
// just before the others are full, too.
func TestDisksNearlyFullTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 3, Shards: 1})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})

		const size, reserve = 10 << 30, 640 << 20
		for _, name := range c.Names() {
			c.disks[name].SetSpace(reserve*3/2, size)
		}
		time.Sleep(5 * time.Second)
		if err := putWithTimeout(cl, "a", nil, 5*time.Second); err != nil {
			t.Errorf("put before a disk is nearly full: %v", err)
		}

		c.disks["n1"].SetSpace(reserve/2, size)
		time.Sleep(5 * time.Second)
		if err := putWithTimeout(cl, "b", nil, 5*time.Second); !errors.Is(err, client.ErrOverloaded) || !strings.Contains(err.Error(), "node n1 has") {
			t.Errorf("put after the first disk is nearly full: %v", err)
		}
		if _, err := cl.Delete(t.Context(), "a"); err != nil {
			t.Errorf("delete: %v", err)
		}

		for _, name := range []string{"n2", "n3"} {
			c.disks[name].SetSpace(5*reserve, size)
		}
		time.Sleep(15 * time.Second)
		if err := putWithTimeout(cl, "b", nil, 5*time.Second); err != nil {
			t.Errorf("put while the others have clearly more free space: %v", err)
		}
	})
}

// TestPutsWaitForLaggingReplica checks that puts are rejected while a replica is far behind and disks have little free
// space.
func TestPutsWaitForLaggingReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		retention := shard.DefaultRetention
		retention.LogBytes = 1 << 20
		c := Start(t, Config{Nodes: 3, Shards: 1, Retention: retention})
		defer c.Close()
		c.WaitReady(20*time.Second, c.Names()...)
		cl := c.Connect("client", client.Config{})
		const size, reserve = 10 << 30, 640 << 20
		for _, name := range c.Names() {
			c.disks[name].SetSpace(reserve*3/2, size)
		}
		time.Sleep(5 * time.Second)

		leader := c.leaderOfShard(1)
		follower := c.NamesExcept(leader)[0]
		value := make([]byte, 256<<10)
		c.Net.SetLatency(leader, follower, 1500*time.Millisecond) // the follower gets everything late
		for i := range 4 {
			if err := putWithTimeout(cl, fmt.Sprint(i), value, 5*time.Second); err != nil {
				t.Fatalf("put %d: %v", i, err)
			}
		}

		time.Sleep(600 * time.Millisecond) // nodes check their disks
		err := putWithTimeout(cl, "late", value, 500*time.Millisecond)
		if !errors.Is(err, client.ErrOverloaded) || !strings.Contains(err.Error(), follower+" has caught up") {
			t.Errorf("put while a replica is behind: %v", err)
		}

		c.Net.SetLatency(leader, follower, 0)
		if err := putWithTimeout(cl, "late", value, 10*time.Second); err != nil {
			t.Errorf("put once it has caught up: %v", err)
		}
	})
}

// putWithTimeout writes a key, and gives up after a timeout.
func putWithTimeout(cl *client.Client, key string, value []byte, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	_, err := cl.Put(ctx, key, value)
	return err
}
