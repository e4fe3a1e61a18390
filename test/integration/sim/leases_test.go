package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestDelayedFirstAttempt sends a fenced transaction over two shards twice. The first attempt pauses before its first
// request to a shard. The second one executes the transaction, and the lock is released. When the first attempt
// continues, the lock is no longer held. It must still return the result of the transaction, and not that it was
// rejected.
func TestDelayedFirstAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var armed atomic.Bool
		begun, proceed := make(chan struct{}), make(chan struct{})
		c := Start(t, Config{OnTxnStep: func(_ string, step shard.TxnStep) {
			if step == twophase.StepBegun && armed.CompareAndSwap(true, false) {
				close(begun)
				<-proceed
			}
		}})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		keys := keysByLeader(t, cl, 2) // the shard of keys[0] decides the transaction; keys[1] also names the lock
		ctx := timeoutContext(t, recoverTimeout)

		lease, err := cl.Grant(ctx, time.Hour, client.ForLock(keys[1]))
		if err != nil {
			t.Fatal(err)
		}
		held, err := cl.AcquireLock(ctx, keys[1], client.LockRequest{Lease: lease})
		if err != nil {
			t.Fatal(err)
		}
		request := &kvdpb.TxnRequest{
			Attempt: &kvdpb.Attempt{ClientId: 77, Seq: 1, FirstRev: held.Token},
			Fences:  []*kvdpb.Fence{{Name: []byte(keys[1]), Token: held.Token}},
			Then:    []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(keys[0])}}}},
		}

		leader := awaitLeader(t, c, keys[0], c.Names()...)
		type response struct {
			*kvdpb.TxnResponse
			error
		}
		late := make(chan response)
		armed.Store(true)
		go func() { // the result is received below
			resp, err := c.KV(leader).Txn(ctx, request)
			late <- response{resp, err}
		}()
		<-begun

		done, err := c.KV(leader).Txn(ctx, request)
		if err != nil {
			t.Fatal(err)
		}
		if err := cl.ReleaseLock(ctx, keys[1], held.Token); err != nil {
			t.Fatal(err)
		}

		close(proceed)
		if delayed := <-late; delayed.error != nil || delayed.Revision != done.Revision {
			t.Errorf("the transaction was executed at %d, but the other attempt returned %v, %v", done.Revision, delayed.TxnResponse, delayed.error)
		}
	})
}

// TestLeasesDuringUndecidedTxn delays the decision of a transaction for some seconds. Two leases must not expire
// meanwhile: the lease of the transaction's lock, and the lease of a key that it writes. Other leases must expire on time,
// with their keys.
func TestLeasesDuringUndecidedTxn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var armed atomic.Bool
		prepared, proceed := make(chan struct{}), make(chan struct{})
		c := Start(t, Config{OnTxnStep: func(_ string, step shard.TxnStep) {
			if step == twophase.StepDecide && armed.CompareAndSwap(true, false) {
				close(prepared)
				<-proceed
			}
		}})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		keys := keysByLeader(t, cl, 2)
		ctx := timeoutContext(t, recoverTimeout)

		local, remote := "{"+keys[0]+"}", "{"+keys[1]+"}" // the first shard decides the transaction
		grant := func(key string, ttl time.Duration) uint64 {
			lease, err := cl.Grant(ctx, ttl, client.ForLock(key))
			if err != nil {
				t.Fatal(err)
			}
			return lease
		}
		holder := grant(remote, 2*time.Second)
		attached := grant(local, 2*time.Second)
		others := []uint64{grant(remote, 3*time.Second), grant(local, 3*time.Second)}
		held, err := cl.AcquireLock(ctx, remote, client.LockRequest{Lease: holder})
		if err != nil {
			t.Fatal(err)
		}
		for i, lease := range append(others, attached) {
			if _, err := cl.Put(ctx, fmt.Sprint(remote, "leased", i), nil, client.WithLease(lease)); err != nil {
				t.Fatal(err)
			}
		}

		armed.Store(true)
		ended := make(chan error)
		go func() { // the result is received below
			_, err := cl.Txn(ctx, client.Txn{Fences: []client.Fence{{Lock: remote, Token: held.Token}}, Then: []client.Op{
				client.OpPut(local, nil), client.OpPut(remote+"late", nil, client.WithLease(attached)),
			}})
			ended <- err
		}()
		<-prepared

		checkLeases := func(after time.Duration, leases ...uint64) {
			t.Helper()
			time.Sleep(after)
			infos, err := cl.Leases(ctx)
			if err != nil {
				t.Fatal(err)
			}
			var ids []uint64
			for _, info := range infos {
				ids = append(ids, info.ID)
			}
			slices.Sort(leases)
			if !slices.Equal(ids, leases) {
				t.Errorf("there are leases %d, want %d", ids, leases)
			}
		}
		checkLeases(5*time.Second, holder, attached)

		close(proceed)
		if err := <-ended; err != nil && !errors.Is(err, client.ErrFenced) && !errors.Is(err, client.ErrLeaseNotFound) {
			t.Error(err)
		}
		checkLeases(2 * time.Second)
		for kv, err := range cl.Range(ctx, client.Prefix(remote)) {
			t.Errorf("%q is left, %v", kv.Key, err)
		}
	})
}

// TestConcurrentRevokes revokes a lease with two calls at the same time. When either returns, all keys of the lease
// must be gone, even if that call found no lease.
func TestConcurrentRevokes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		ctx := timeoutContext(t, recoverTimeout)

		lease, err := cl.Grant(ctx, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		for i := range 3 { // too many keys to delete with one log entry
			var ops []client.Op
			for j := range 1000 {
				ops = append(ops, client.OpPut(fmt.Sprintf("{k}%d/%d", i, j), nil, client.WithLease(lease)))
			}
			if _, err := cl.Txn(ctx, client.Txn{Then: ops}); err != nil {
				t.Fatal(err)
			}
		}

		var revokers sync.WaitGroup
		for range 2 {
			revokers.Go(func() {
				if err := cl.Revoke(ctx, lease); err != nil && !errors.Is(err, client.ErrLeaseNotFound) {
					t.Error(err)
				}
				if left, err := cl.Count(ctx, client.Prefix("{k}")); left.Count > 0 || err != nil {
					t.Errorf("%d keys outlive their lease, %v", left.Count, err)
				}
			})
		}
		revokers.Wait()
	})
}

// TestKeepAliveAtExpiry renews leases just before or just after their deadline. If KeepAlive succeeds, the lease must live
// for its whole TTL again, even if it was about to expire. If KeepAlive fails, the lease must have expired.
func TestKeepAliveAtExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 1, Latency: 20 * time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		const ttl = 2 * time.Second
		writing, stop := context.WithCancel(t.Context())
		var renewers, writers sync.WaitGroup
		writers.Go(func() { // so that ending a lease takes longer than confirming the leadership
			for writing.Err() == nil {
				_, _ = cl.Put(writing, "other", nil)
			}
		})

		var renewed, ended atomic.Int64
		for i := range 100 {
			renewers.Go(func() {
				ctx := timeoutContext(t, recoverTimeout)
				lease, err := cl.Grant(ctx, ttl)
				if err != nil {
					t.Error(err)
					return
				}

				// A call may wait 150 ms for the one before it.
				time.Sleep(ttl - 200*time.Millisecond + time.Duration(i)*3*time.Millisecond)
				sent := time.Now()
				if _, err := cl.KeepAlive(ctx, lease); errors.Is(err, client.ErrLeaseNotFound) {
					ended.Add(1)
					return
				} else if err != nil {
					t.Error(err)
				}
				renewed.Add(1)
				time.Sleep(ttl - 100*time.Millisecond - time.Since(sent))
				if info, err := cl.LeaseState(ctx, lease); err != nil || info.Ending {
					t.Errorf("lease %d was renewed, but has ended %v later: %v", lease, time.Since(sent), err)
				}
			})
		}

		renewers.Wait()
		stop()
		writers.Wait()
		if renewed.Load() == 0 || ended.Load() == 0 {
			t.Errorf("%d leases were renewed and %d were not, want some of both", renewed.Load(), ended.Load())
		}
	})
}

// TestAttachDuringRevoke attaches a key to a lease while the lease is revoked. The lease's owner slot has recorded the
// slot of the key, but its response is delayed. Under the next leader, the lease is revoked and deletes its keys in that
// slot, where there are none yet. When the response arrives, the key must no longer be attached.
func TestAttachDuringRevoke(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		keys := keysByLeader(t, cl, 2) // n1 leads the shard of keys[0], which also has the lease
		ctx := timeoutContext(t, recoverTimeout)
		lease, err := cl.Grant(ctx, time.Hour, client.ForLock(keys[0]))
		if err != nil {
			t.Fatal(err)
		}

		c.Net.Block("n1", "n2")
		began := time.Now()
		attached := make(chan error)
		go func() { // the result is received below
			_, err := cl.Put(ctx, keys[1], nil, client.WithLease(lease))
			attached <- err
		}()
		time.Sleep(20 * time.Millisecond)

		if _, err := c.handOverShards("n1"); err != nil {
			t.Fatal(err)
		}
		if err := cl.Revoke(ctx, lease); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took > 900*time.Millisecond { // until then, the put waits for the response
			t.Fatalf("the lease ended after %v", took)
		}

		c.Net.Unblock("n1", "n2")
		if err := <-attached; !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("attach a key to a lease that has ended: %v", err)
		}
		if kv, err := cl.Get(ctx, keys[1]); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("a key outlives its lease: %+v, %v", kv, err)
		}
	})
}

// TestExpirySurvivesCrash lets a lease expire that has keys on three shards, while the lease's shard cannot reach one
// of them. The leader of the lease's shard crashes when the keys on the other two shards are deleted. The next leader
// must delete the rest.
func TestExpirySurvivesCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		keys := keysByLeader(t, cl, 3) // node i leads shard i, and shard 1 has the lease
		ctx := timeoutContext(t, recoverTimeout)

		lease, err := cl.Grant(ctx, 2*time.Second, client.ForLock(keys[0]))
		if err != nil {
			t.Fatal(err)
		}
		for _, key := range keys {
			for i := range 3 {
				if _, err := cl.Put(ctx, fmt.Sprintf("{%s}%d", key, i), nil, client.WithLease(lease)); err != nil {
					t.Fatal(err)
				}
			}
		}

		checkLeft := func(want ...uint64) {
			t.Helper()
			for i, key := range keys {
				found, err := cl.Count(ctx, client.Prefix("{"+key+"}"))
				if err != nil || found.Count != want[i] {
					t.Errorf("shard %d has %d keys, %v; want %d", i+1, found.Count, err, want[i])
				}
			}
		}

		c.Net.Partition([]string{"n1"}, []string{"n3"})
		time.Sleep(3 * time.Second)
		checkLeft(0, 0, 3)
		if info, err := cl.LeaseState(ctx, lease); err != nil || !info.Ending {
			t.Errorf("lease is %+v, %v", info, err)
		}

		c.Crash("n1")
		c.Net.Heal()
		time.Sleep(3 * time.Second)
		checkLeft(0, 0, 0)
		if leases, err := cl.Leases(ctx); err != nil || len(leases) > 0 {
			t.Errorf("there are leases %+v, %v", leases, err)
		}

		c.StartNode("n1")
		c.WaitReady(recoverTimeout, c.Names()...)
		if err := check.Replicas(ctx, cl); err != nil {
			t.Error(err)
		}
	})
}

// TestInterruptedRevoke revokes a lease whose keys cannot all be deleted before the leader of its shard changes. The
// call must not return an error which says that it had no effect.
func TestInterruptedRevoke(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Shards: 3, Latency: time.Millisecond})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})
		keys := keysByLeader(t, cl, 3)
		ctx := timeoutContext(t, recoverTimeout)
		lease, err := cl.Grant(ctx, time.Hour, client.ForLock(keys[0]))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Put(ctx, keys[2], nil, client.WithLease(lease)); err != nil {
			t.Fatal(err)
		}

		c.Net.Partition([]string{"n1"}, []string{"n3"})
		owner := kvdpb.NewLeaseClient(c.Conn("n1"))
		ended := make(chan error)
		go func() { // the result is received below
			_, err := owner.Revoke(ctx, &kvdpb.LeaseRevokeRequest{Lease: lease})
			ended <- err
		}()
		time.Sleep(time.Second)
		if _, err := c.handOverShards("n1"); err != nil {
			t.Fatal(err)
		}

		details := status.Convert(<-ended).Details()
		if len(details) == 0 || details[0].(*kvdpb.Error).Reason != kvdpb.Reason_REASON_OUTCOME_UNKNOWN {
			t.Errorf("the interrupted call returned %v", details)
		}
		if err := cl.Revoke(ctx, lease); !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("revoke again: %v", err)
		}
	})
}

// TestLateAcquireResponse delays the response to a client that waits for a lock, until the client's lease has expired. The
// token in the response must then no longer be valid for waiting.
func TestLateAcquireResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		const name, ttl = "lock", 2 * time.Second
		holder, late := c.Connect("holder", client.Config{}), c.Connect("late", client.Config{})
		ctx := timeoutContext(t, recoverTimeout)

		held, err := holder.AcquireLock(ctx, name, client.LockRequest{TTL: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		lease, err := late.Grant(ctx, ttl, client.ForLock(name))
		if err != nil {
			t.Fatal(err)
		}

		leader := awaitLeader(t, c, name, c.Names()...)
		time.AfterFunc(ttl+time.Second, func() { c.Net.Unblock(leader, "late") })
		c.Net.Block(leader, "late")
		g, err := late.AcquireLock(ctx, name, client.LockRequest{Lease: lease})
		if err != nil || g.Granted || g.Token <= held.Token {
			t.Fatalf("the late response is %+v, %v", g, err)
		}
		if err := late.AwaitLock(ctx, name, g.Token); !errors.Is(err, client.ErrNotHeld) {
			t.Errorf("wait for the lock after the lease has ended: %v", err)
		}
	})
}
