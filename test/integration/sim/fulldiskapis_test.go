package sim

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// These tests check that whatever frees space or ends ownership works on full disks, through each API. The test of the
// ZooKeeper API is in its package.

// onFullDisks runs a test on a cluster twice: fill leaves most of the reserve of all disks, or almost nothing of it.
func onFullDisks(t *testing.T, cfg Config, test func(t *testing.T, c *Cluster, fill func())) {
	t.Helper()
	for name, free := range map[string]int64{"reserve in use": 600 << 20, "reserve exhausted": 10 << 20} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := Start(t, cfg)
				defer c.Close()
				c.WaitReady(recoverTimeout, c.Names()...)
				test(t, c, func() {
					for _, node := range c.Names() {
						c.Disk(node).SetSpace(free, 10<<30)
					}
					time.Sleep(2 * time.Second)
					_, err := c.Connect("probe", client.Config{}).Put(timeoutContext(t, time.Second), "probe", nil)
					checkRejectedAsFull(t, "a put", err)
					c.WaitReady(time.Second, c.Names()...) // a full disk only prevents puts
				})
			})
		})
	}
}

func checkRejectedAsFull(t *testing.T, step string, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrOverloaded) || !strings.Contains(err.Error(), "disk is nearly full") {
		t.Errorf("%s: got %v, want an error for a full disk", step, err)
	}
}

// stepChecker returns a function that ends the test if a step has failed.
func stepChecker(t *testing.T) func(step string, err error) {
	return func(step string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", step, err)
		}
	}
}

// TestFullDisksNativeKeys: writes that make the data smaller succeed, and all others are rejected.
func TestFullDisksNativeKeys(t *testing.T) {
	onFullDisks(t, Config{Shards: 2}, func(t *testing.T, c *Cluster, fill func()) {
		ctx := t.Context()
		check := stepChecker(t)
		cl := c.Connect("app", client.Config{})
		for _, key := range []string{"{a}fenced", "{a}shrinks", "{a}replaced", "{a}moved", "{a}logs/1", "{a}logs/2"} {
			put(t, cl, key, "some value")
		}
		lock, err := cl.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Hour})
		check("lock", err)
		fill()

		_, err = cl.Delete(ctx, "{a}fenced", client.WithFence("lock", lock.Token))
		check("fenced delete", err)
		_, err = cl.Put(ctx, "{a}shrinks", []byte("less"))
		check("put of a shorter value", err)
		purge := client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix("{a}logs/")), client.OpPut("{a}purged", []byte("2"))}}
		_, err = cl.Txn(ctx, purge)
		check("delete with a progress marker", err)
		if _, err := cl.Put(ctx, "{a}replaced", []byte("some value"), client.CreateOnly()); !errors.Is(err, client.ErrConditionFailed) {
			t.Errorf("a put whose condition fails: got %v, want %v", err, client.ErrConditionFailed)
		}

		for name, ops := range map[string][]client.Op{
			"a value of the same size":          {client.OpPut("{a}replaced", []byte("same size!"))},
			"a new key with a lease":            {client.OpPut("{a}new", nil, client.WithLease(lock.Lease))},
			"a move":                            {client.OpDelete("{a}moved"), client.OpPut("{a}MOVED", []byte("some value"))},
			"a put with the delete of no key":   {client.OpDelete("{a}missing"), client.OpPut("{a}new", nil)},
			"a put with the delete of less":     {client.OpDelete("{a}moved"), client.OpPut("{a}new", make([]byte, 100))},
			"a long value in a session's place": {client.OpPut("{zookeeper/default}s1", make([]byte, 100), client.WithLease(lock.Lease), client.AllowReserved())},
		} {
			_, err := cl.Txn(timeoutContext(t, time.Second), client.Txn{Then: ops})
			checkRejectedAsFull(t, name, err)
		}
	})
}

// TestFullDisksNativeCoordination: clients unlock, resign, leave barriers and close their sessions.
func TestFullDisksNativeCoordination(t *testing.T) {
	onFullDisks(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		ctx := t.Context()
		check := stepChecker(t)
		cl := c.Connect("app", client.Config{})
		s, err := concurrency.NewSession(cl)
		check("session", err)
		defer s.Close(ctx)
		mutex, err := s.Mutex("mutex").Lock(ctx)
		check("lock", err)
		shared, err := s.RWMutex("shared").RLock(ctx)
		check("shared lock", err)
		permit, err := s.Semaphore("semaphore", 2).Acquire(ctx)
		check("acquire", err)
		leader, err := s.Election("election").Campaign(ctx, []byte("me"))
		check("campaign", err)
		barrier, double := s.Barrier("barrier"), s.DoubleBarrier("double", 1)
		check("hold a barrier", barrier.Hold(ctx))
		check("enter a barrier", double.Enter(ctx))
		_, err = s.Mutex("closed").Lock(ctx)
		check("lock", err)
		fill()

		check("unlock", mutex.Unlock(ctx))
		check("release a shared lock", shared.Unlock(ctx))
		check("release a semaphore", permit.Unlock(ctx))
		check("resign", leader.Resign(ctx))
		check("release a barrier", barrier.Release(ctx))
		check("leave a barrier", double.Leave(ctx))
		check("close", s.Close(ctx))
		got, err := cl.AcquireLock(ctx, "closed", client.LockRequest{TTL: time.Hour, Try: true})
		check("lock after Close", err)
		if !got.Granted {
			t.Error("the lock of a closed session is still held")
		}
	})
}

// TestFullDisksQueue: competing consumers drain a queue, and producers cannot push.
func TestFullDisksQueue(t *testing.T) {
	onFullDisks(t, Config{Shards: 1, Latency: time.Millisecond}, func(t *testing.T, c *Cluster, fill func()) {
		ctx, check := t.Context(), stepChecker(t)
		var queues [2]*concurrency.Queue
		for i := range queues {
			s, err := concurrency.NewSession(c.Connect(fmt.Sprint("consumer", i), client.Config{}))
			check("session", err)
			defer s.Close(ctx)
			queues[i] = s.Queue("jobs", concurrency.MaxAttempts(2))
		}
		q := queues[0]
		for range 10 {
			check("push", q.Push(ctx, make([]byte, 2000)))
		}
		fill()

		var m concurrency.Message
		var err error
		for range 2 { // then the message is a dead letter
			m, err = q.TryPop(ctx)
			check("pop", err)
			check("renew", q.Renew(ctx, m.ID))
			check("nack", q.Nack(ctx, m.ID))
		}
		dead, err := q.Dead(ctx, 1)
		check("list dead letters", err)
		if len(dead) != 1 {
			t.Fatalf("got %d dead letters, want 1", len(dead))
		}
		_, err = q.DropDead(ctx, dead[0].ID)
		check("drop a dead letter", err)

		m, err = q.TryPop(ctx)
		check("pop", err)
		check("nack with a delay", q.NackAfter(ctx, m.ID, time.Second))
		time.Sleep(2 * time.Second)

		var consumers sync.WaitGroup
		for _, q := range queues {
			consumers.Go(func() {
				if err := drainQueue(ctx, q); err != nil {
					t.Errorf("drain: %v", err)
				}
			})
		}
		consumers.Wait()
		checkRejectedAsFull(t, "push", q.Push(ctx, nil))
		if depth, err := q.Depth(ctx); err != nil || depth != (concurrency.Depth{}) {
			t.Errorf("depth: got %+v, %v; want an empty queue", depth, err)
		}
	})
}

// drainQueue takes and acknowledges messages until the queue is empty.
func drainQueue(ctx context.Context, q *concurrency.Queue) error {
	for {
		m, err := q.TryPop(ctx)
		if errors.Is(err, concurrency.ErrQueueEmpty) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := q.Ack(ctx, m.ID); err != nil {
			return err
		}
	}
}

// TestFullDisksHTTP: HTTP clients delete keys, unlock, revoke leases and drain queues.
func TestFullDisksHTTP(t *testing.T) {
	onFullDisks(t, Config{Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		call := func(method, path, body string) (response map[string]any) {
			t.Helper()
			text := requestPort(t, c, method, "n1:"+HTTPPort+"/v1/"+path, body)
			d := json.NewDecoder(strings.NewReader(text))
			d.UseNumber()
			if err := d.Decode(&response); err != nil {
				t.Fatalf("%s %s: got %q, want JSON: %v", method, path, text, err)
			}
			return response
		}
		call(http.MethodPut, "keys/a", "v")
		call(http.MethodPut, "keys/logs/1", "v")
		call(http.MethodPost, "queues/jobs", "job")
		lock := call(http.MethodPost, "locks/door?ttl=1h", "")
		fill()

		call(http.MethodDelete, "keys/a", "")
		call(http.MethodDelete, "keys?prefix=logs/", "")
		call(http.MethodDelete, fmt.Sprint("locks/door?token=", lock["token"]), "")
		lease := call(http.MethodPost, "locks/door?ttl=1h", "")["lease"]
		call(http.MethodDelete, fmt.Sprint("leases/", lease), "")
		pop := func() string { return fmt.Sprint("queues/jobs/", call(http.MethodPost, "queues/jobs/pop", "")["id"]) }
		call(http.MethodPost, pop()+"/nack", "")
		call(http.MethodDelete, pop(), "")
		if left, err := c.Connect("app", client.Config{}).Count(t.Context(), client.To("queue/{jobs}/t/")); err != nil || left.Count != 0 {
			t.Errorf("keys and messages that are left: got %d, %v; want none", left.Count, err)
		}
	})
}

// TestFullDisksEtcd: etcd clients delete, unlock, resign, revoke leases and compact.
func TestFullDisksEtcd(t *testing.T) {
	onFullDisks(t, Config{Shards: 1, Etcd: true}, func(t *testing.T, c *Cluster, fill func()) {
		ctx := t.Context()
		check := stepChecker(t)
		n := c.ConnectEtcd("etcd")[0]
		lease, err := n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{TTL: 600})
		check("grant", err)
		chosen, err := n.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: 7, TTL: 600})
		check("grant with an id", err)
		for key, id := range map[string]int64{"a": 0, "b": 0, "leased": lease.ID, "chosen": chosen.ID} {
			_, err = n.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Lease: id})
			check("put", err)
		}
		lock, err := n.Lock.Lock(ctx, &etcdpb.LockRequest{Name: []byte("door"), Lease: lease.ID})
		check("lock", err)
		campaign, err := n.Election.Campaign(ctx, &etcdpb.CampaignRequest{Name: []byte("boss"), Lease: lease.ID})
		check("campaign", err)
		fill()

		first, err := n.KV.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("a")})
		check("delete", err)
		_, err = n.KV.Compact(ctx, &etcdpb.CompactionRequest{Revision: first.Header.Revision})
		check("the first compaction", err)
		remove := &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: []byte("b")}}
		second, err := n.KV.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: remove}}})
		check("a transaction that deletes", err)
		_, err = n.KV.Compact(ctx, &etcdpb.CompactionRequest{Revision: second.Header.Revision})
		check("the second compaction", err)

		_, err = n.Lock.Unlock(ctx, &etcdpb.UnlockRequest{Key: lock.Key})
		check("unlock", err)
		_, err = n.Election.Resign(ctx, &etcdpb.ResignRequest{Leader: campaign.Leader})
		check("resign", err)
		for _, id := range []int64{lease.ID, chosen.ID} {
			_, err = n.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: id})
			check("revoke", err)
		}

		left, err := n.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		check("range", err)
		if len(left.Kvs) != 0 {
			t.Errorf("keys that are left: got %v, want none", left.Kvs)
		}
	})
}

// TestFullDisksConsul: Consul clients release locks and semaphores, destroy sessions, delete keys and deregister.
func TestFullDisksConsul(t *testing.T) {
	onFullDisks(t, Config{Shards: 1, Consul: true}, func(t *testing.T, c *Cluster, fill func()) {
		n := serveConsul(t, c, "n1", "")
		succeeds := func(method, path, body string) {
			t.Helper()
			if got := n.call(method, path, body); strings.TrimSpace(got) != "true" {
				t.Errorf("%s %s: got %s, want true", method, path, got)
			}
		}

		var session struct{ ID string }
		stepChecker(t)("session", json.Unmarshal([]byte(n.call(http.MethodPut, "session/create", `{"TTL":"1h"}`)), &session))
		large := strings.Repeat("v", 100<<10)
		for key, value := range map[string]string{"lock": "me", "large": large, "grows": "", "txn": "me", "destroyed": "me"} {
			succeeds(http.MethodPut, "kv/app/"+key+"?flags=7&acquire="+session.ID, value)
		}
		succeeds(http.MethodPut, "kv/app/semaphore?flags=9", `{"Holders":{"a":true,"b":true}}`)
		var semaphore []struct{ ModifyIndex uint64 }
		stepChecker(t)("semaphore", json.Unmarshal([]byte(n.call(http.MethodGet, "kv/app/semaphore", "")), &semaphore))
		n.call(http.MethodPut, "agent/service/register", `{"Name":"web","Check":{"TTL":"1h","Status":"passing"}}`)
		n.call(http.MethodPut, "agent/check/register", `{"Name":"memory","TTL":"1h"}`)
		succeeds(http.MethodPut, "catalog/register", `{"Node":"db1","Address":"10.0.0.1","Service":{"Service":"db"}}`)
		fill()

		for key, value := range map[string]string{"lock": "me", "large": large, "grows": strings.Repeat("v", 1000)} {
			succeeds(http.MethodPut, "kv/app/"+key+"?flags=7&release="+session.ID, value)
		}
		n.call(http.MethodPut, "txn", fmt.Sprintf(`[{"KV":{"Verb":"unlock","Key":"app/txn","Value":%q,"Session":%q}}]`,
			base64.StdEncoding.EncodeToString([]byte("me")), session.ID))
		succeeds(http.MethodPut, fmt.Sprint("kv/app/semaphore?flags=9&cas=", semaphore[0].ModifyIndex), `{"Holders":{"a":true}}`)
		succeeds(http.MethodPut, "session/destroy/"+session.ID, "")
		n.awaitText("kv/app/?recurse", session.ID, false)
		succeeds(http.MethodDelete, "kv/app/lock", "")
		succeeds(http.MethodDelete, "kv/app/?recurse", "")
		n.call(http.MethodPut, "agent/service/deregister/web", "")
		n.call(http.MethodPut, "agent/check/deregister/memory", "")
		succeeds(http.MethodPut, "catalog/deregister", `{"Node":"db1"}`)
		for _, name := range []string{`"web"`, `"db"`} {
			n.awaitText("catalog/services", name, false)
		}
	})
}

// TestCleanupWritesLeaveReserve fills a disk, and then floods it with the one kind of small put that is still accepted. The
// puts must stop long before the reserve is used up, and deletes must free the disk afterwards.
func TestCleanupWritesLeaveReserve(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const reserve = 16 << 20
		c := Start(t, Config{Nodes: 1, Shards: 1, DiskSizes: map[string]int64{"n1": 4 * reserve}})
		defer c.Close()
		c.WaitReady(recoverTimeout, "n1")
		ctx := t.Context()
		check := stepChecker(t)
		cl := c.Connect("app", client.Config{})
		var err error
		for i := 0; err == nil; i++ {
			_, err = cl.Put(timeoutContext(t, 15*time.Second), fmt.Sprint("junk/", i), make([]byte, 256<<10))
		}
		checkRejectedAsFull(t, "a put", err)

		lease, err := cl.Grant(ctx, time.Hour)
		check("grant", err)
		written := 0
		for err == nil && written < reserve {
			err = putSessionKeys(timeoutContext(t, 15*time.Second), cl, lease, written)
			written += sessionKeysBytes
		}
		checkRejectedAsFull(t, "a session key", err)
		t.Logf("%d KiB of session keys were accepted; the lowest free space was %d KiB", written>>10, c.Disk("n1").MinFree()>>10)
		if written < reserve/64 || written > reserve/8 {
			t.Errorf("%d bytes of session keys were accepted, want about a sixteenth of %d", written, reserve)
		}
		_, err = cl.DeletePrefix(ctx, "junk/")
		check("delete", err)
		_, err = cl.Put(timeoutContext(t, time.Minute), "new", nil)
		check("put after the delete", err)
	})
}

// TestCleanupWritesOnSmallerFollowers: if only the disks of the followers are full, the size of the leader's disk does not
// decide how much of their reserve cleanup writes may use.
func TestCleanupWritesOnSmallerFollowers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const reserve = 32 << 20
		c, cl := startOneShard(t, Config{})
		defer c.Close()
		lease, leader := grantLease(t, cl, time.Hour), c.leaderOfShard(1)
		for _, node := range c.Names() {
			if node == leader {
				c.Disk(node).SetSpace(50<<30, 100<<30)
			} else {
				c.Disk(node).SetSpace(reserve*9/10, 16*reserve)
			}
		}
		time.Sleep(2 * time.Second)

		var err error
		written := 0
		for err == nil && written <= reserve/8 {
			err = putSessionKeys(timeoutContext(t, 15*time.Second), cl, lease, written)
			written += sessionKeysBytes
		}
		checkRejectedAsFull(t, "a session key", err)
		if written < reserve/64 {
			t.Errorf("%d bytes of session keys were accepted, want about a sixteenth of %d", written, reserve)
		}
	})
}

// sessionKeysBytes is about what putSessionKeys writes.
const sessionKeysBytes = 10 * 1020

// putSessionKeys puts ten long keys that look like ZooKeeper sessions, with numbers from first on.
func putSessionKeys(ctx context.Context, cl *client.Client, lease uint64, first int) error {
	var sessions []client.Op
	for i := range 10 {
		sessions = append(sessions, client.OpPut(fmt.Sprintf("{zookeeper/default}s%01000d", first+i), nil, client.WithLease(lease), client.AllowReserved()))
	}
	_, err := cl.Txn(ctx, client.Txn{Then: sessions})
	return err
}

// TestFullDisksLeaseCheckpoints: on a full disk, a lease gets a checkpoint, and a renewal clears it.
func TestFullDisksLeaseCheckpoints(t *testing.T) {
	onFullDisks(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, fill func()) {
		const ttl, idle = time.Hour, 20 * time.Second
		cl := c.Connect("app", client.Config{})
		lease := grantLease(t, cl, ttl)
		leftAfterRestart := func(stop func(node string)) time.Duration {
			stop("n1")
			c.StartNode("n1")
			c.WaitReady(recoverTimeout, "n1")
			return leaseTimeLeft(t, cl, lease)
		}

		fill()
		time.Sleep(idle)
		if left := leftAfterRestart(c.StopNode); left > ttl-idle/2 {
			t.Fatalf("%v are left after the checkpoint, want about %v", left, ttl-idle)
		}

		_, err := cl.KeepAlive(timeoutContext(t, time.Second), lease)
		stepChecker(t)("renew", err)
		if left := leftAfterRestart(c.Crash); left < ttl-idle/2 {
			t.Errorf("%v are left after the renewal, want about %v", left, ttl)
		}
	})
}
