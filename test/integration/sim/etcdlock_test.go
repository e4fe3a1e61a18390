package sim

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

// TestEtcdLockAgain: the holder of a lock of the etcd API requests it again, with deadlines that end the call at each of its
// steps, and a leader campaigns again. The holder keeps the lock, and the leader its leadership.
func TestEtcdLockAgain(t *testing.T) {
	name := []byte("door")
	for service, request := range map[string]func(ctx context.Context, n *etcdclient.Conn, lease int64) error{
		"Lock": func(ctx context.Context, n *etcdclient.Conn, lease int64) error {
			_, err := n.Lock.Lock(ctx, &etcdpb.LockRequest{Name: name, Lease: lease})
			return err
		},
		"Election": func(ctx context.Context, n *etcdclient.Conn, lease int64) error {
			_, err := n.Election.Campaign(ctx, &etcdpb.CampaignRequest{Name: name, Lease: lease})
			return err
		},
	} {
		t.Run(service, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testRequestAgain(t, request) })
		})
	}
}

func testRequestAgain(t *testing.T, request func(ctx context.Context, n *etcdclient.Conn, lease int64) error) {
	c := Start(t, Config{Etcd: true})
	defer c.Close()
	c.WaitReady(30*time.Second, c.Names()...)
	c.Net.SetDefaultLatency(5 * time.Millisecond)
	nodes := c.ConnectEtcd("etcd")

	lease, err := nodes[0].Lease.LeaseGrant(timeoutContext(t, time.Minute), &etcdpb.LeaseGrantRequest{TTL: 600})
	if err != nil {
		t.Fatal(err)
	}
	if err := request(timeoutContext(t, time.Minute), nodes[0], lease.ID); err != nil {
		t.Fatal(err)
	}

	created := func() int64 {
		t.Helper()
		resp, err := nodes[0].KV.Range(timeoutContext(t, time.Minute), &etcdpb.RangeRequest{Key: fmt.Appendf(nil, "door/%x", lease.ID)})
		if err != nil {
			t.Fatal(err)
		}
		if len(resp.Kvs) == 0 {
			return 0
		}
		return resp.Kvs[0].CreateRevision
	}

	before := created()
	for _, n := range nodes {
		var err error
		for limit := 5 * time.Millisecond; limit <= 200*time.Millisecond; limit += 5 * time.Millisecond {
			err = request(timeoutContext(t, limit), n, lease.ID)
			time.Sleep(100 * time.Millisecond) // until the node has ended the call
			if now := created(); now != before {
				t.Fatalf("after a call of %v (%v), the key has the create revision %d, want %d", limit, err, now, before)
			}
		}
		if err != nil {
			t.Errorf("even the longest call has failed: %v", err)
		}
	}
}

// TestEtcdLockAtAnotherNode: a client waits for an etcd lock, gives up, and acquires the lock through another node. The
// first node is partitioned meanwhile. When it is back, the client keeps the lock.
func TestEtcdLockAtAnotherNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Etcd: true, Shards: 1})
		defer c.Close()
		c.WaitReady(30*time.Second, c.Names()...)
		leader := c.leaderOfShard(1)
		cut := c.NamesExcept(leader)[0]
		nodes := map[string]*etcdclient.Conn{}
		for i, n := range c.ConnectEtcd("etcd") {
			nodes[c.Names()[i]] = n
		}
		lock := func(node string, lease int64, limit time.Duration) (*etcdpb.LockResponse, error) {
			return nodes[node].Lock.Lock(timeoutContext(t, limit), &etcdpb.LockRequest{Name: []byte("door"), Lease: lease})
		}

		var leases [2]int64
		for i := range leases {
			lease, err := nodes[leader].Lease.LeaseGrant(timeoutContext(t, time.Minute), &etcdpb.LeaseGrantRequest{TTL: 600})
			if err != nil {
				t.Fatal(err)
			}
			leases[i] = lease.ID
		}
		other, err := lock(leader, leases[0], time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		time.AfterFunc(time.Second, func() { c.Net.Partition([]string{cut}, c.NamesExcept(cut)) })
		if _, err := lock(cut, leases[1], 2*time.Second); err == nil {
			t.Fatal("two clients have the lock")
		}

		time.AfterFunc(time.Second, func() {
			if _, err := nodes[leader].Lock.Unlock(timeoutContext(t, time.Minute), &etcdpb.UnlockRequest{Key: other.Key}); err != nil {
				t.Error(err)
			}
		})
		held, err := lock(leader, leases[1], time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		c.Net.Heal()
		time.Sleep(10 * time.Second) // until the node has ended the first call
		resp, err := nodes[leader].KV.Range(timeoutContext(t, time.Minute), &etcdpb.RangeRequest{Key: held.Key})
		if err != nil || len(resp.Kvs) != 1 {
			t.Errorf("the lock is lost: its key is %v, %v", resp.GetKvs(), err)
		}
	})
}

// TestEtcdLockAfterLostResponse: the response to a candidate's write is lost, and the caller gives up. No candidate is
// left that others would wait for.
func TestEtcdLockAfterLostResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Etcd: true, Shards: 1})
		defer c.Close()
		c.WaitReady(30*time.Second, c.Names()...)
		leader := c.leaderOfShard(1)
		deaf := c.NamesExcept(leader)[0]
		n := c.ConnectEtcd("etcd")[slices.Index(c.Names(), deaf)]
		lease, err := n.Lease.LeaseGrant(timeoutContext(t, time.Minute), &etcdpb.LeaseGrantRequest{TTL: 600})
		if err != nil {
			t.Fatal(err)
		}

		count := func() int64 {
			t.Helper()
			resp, err := n.KV.Range(timeoutContext(t, time.Minute), &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
			if err != nil {
				t.Fatal(err)
			}
			return resp.Count
		}
		count() // connects the node to the leader

		c.Net.Block(leader, deaf)
		if _, err := n.Lock.Lock(timeoutContext(t, time.Second), &etcdpb.LockRequest{Name: []byte("door"), Lease: lease.ID}); err == nil {
			t.Fatal("the response was not lost")
		}

		c.Net.Heal()
		time.Sleep(10 * time.Second) // until the node has ended the call
		if left := count(); left != 0 {
			t.Errorf("%d keys are left", left)
		}
	})
}

// TestEtcdLockGivenUpTwice: a client waits for an etcd lock, requests it again before the first request returns, and
// cancels both. The response to the second write arrives, or is lost. No candidate is left that others would wait for.
func TestEtcdLockGivenUpTwice(t *testing.T) {
	for _, lost := range []bool{false, true} {
		t.Run(fmt.Sprintf("lost=%v", lost), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testLockGivenUpTwice(t, lost) })
		})
	}
}

func testLockGivenUpTwice(t *testing.T, lost bool) {
	c := Start(t, Config{Etcd: true, Shards: 1})
	defer c.Close()
	c.WaitReady(30*time.Second, c.Names()...)
	leader := c.leaderOfShard(1)
	deaf := c.NamesExcept(leader)[0]
	nodes := c.ConnectEtcd("etcd")
	first, second := nodes[slices.Index(c.Names(), leader)], nodes[slices.Index(c.Names(), deaf)]
	lock := func(n *etcdclient.Conn, lease int64, limit time.Duration) error {
		_, err := n.Lock.Lock(timeoutContext(t, limit), &etcdpb.LockRequest{Name: []byte("door"), Lease: lease})
		return err
	}

	var leases [2]int64
	for i := range leases {
		lease, err := second.Lease.LeaseGrant(timeoutContext(t, time.Minute), &etcdpb.LeaseGrantRequest{TTL: 600})
		if err != nil {
			t.Fatal(err)
		}
		leases[i] = lease.ID
	}
	if err := lock(second, leases[0], time.Minute); err != nil {
		t.Fatal(err)
	}

	ended := make(chan error)
	go func() { ended <- lock(first, leases[1], 2*time.Second) }()
	time.Sleep(time.Second)
	if lost {
		c.Net.Block(leader, deaf)
	}
	if err := lock(second, leases[1], 2*time.Second); err == nil {
		t.Error("two clients have the lock")
	}
	if err := <-ended; err == nil {
		t.Error("two clients have the lock")
	}

	c.Net.Heal()
	time.Sleep(10 * time.Second) // until the nodes have ended the calls
	resp, err := first.KV.Range(timeoutContext(t, time.Minute), &etcdpb.RangeRequest{Key: []byte("door/"), RangeEnd: []byte("door0")})
	if err != nil || len(resp.Kvs) != 1 || resp.Kvs[0].Lease != leases[0] {
		t.Errorf("the candidates are %v, %v; want only the holder of the lock", resp.GetKvs(), err)
	}
}
