package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestOnlyExecutedBranchCounts: a revoked lease or too many keys fail a transaction only in the executed branch, on one
// shard and on two.
func TestOnlyExecutedBranchCounts(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		lease := grantLease(t, cl, time.Minute)
		noError(t, cl.Revoke(t.Context(), lease))
		prefix := tagOnShard(m, 2) + "many/"
		for half := range 2 {
			var fill client.Txn
			for i := range 5001 {
				fill.Then = append(fill.Then, client.OpPut(fmt.Sprint(prefix, half, "/", i), nil))
			}
			_, err := cl.Txn(t.Context(), fill)
			noError(t, err)
		}

		for rejection, rejectedOp := range map[error]client.Op{
			client.ErrLeaseNotFound: client.OpPut(prefix, nil, client.WithLease(lease)),
			client.ErrTooManyKeys:   client.OpDeleteRange(client.Prefix(prefix)),
		} {
			for i := range 8 {
				anchor := uint32(1 + i&1)
				holds := i&2 != 0
				rejectedInThen := i&4 != 0
				key := fmt.Sprint(tagOnShard(m, anchor), rejection, i)
				mark := client.OpPut(key, nil)
				txn := client.Txn{If: []client.Compare{client.IfExists(key)}, Then: []client.Op{mark}, Else: []client.Op{mark, rejectedOp}}
				if holds {
					txn.If[0] = client.IfMissing(key)
				}
				if rejectedInThen {
					txn.Then, txn.Else = txn.Else, txn.Then
				}

				var wantTxn, wantGet error
				if holds == rejectedInThen {
					wantTxn, wantGet = rejection, client.ErrNotFound
				}
				if _, err := cl.Txn(t.Context(), txn); !errors.Is(err, wantTxn) {
					t.Errorf("transaction of %s: got %v, want %v", key, err, wantTxn)
				}
				if _, err := cl.Get(t.Context(), key); !errors.Is(err, wantGet) {
					t.Errorf("get %s: got %v, want %v", key, err, wantGet)
				}
			}
		}

		// The branches do not share the key limit.
		branch := []client.Op{client.OpPut(tagOnShard(m, 1), nil), client.OpDeleteRange(client.Prefix(prefix + "0/"))}
		_, err := cl.Txn(t.Context(), client.Txn{If: []client.Compare{client.IfMissing(tagOnShard(m, 1))}, Then: branch, Else: branch})
		noError(t, err)
		keys, err := listKeys(t.Context(), cl, prefix)
		noError(t, err)
		if len(keys) != 5001 {
			t.Errorf("got %d keys, want 5001", len(keys))
		}
	})
}

// TestFencedRetryAfterRecordExpired: the retry of an executed write does not claim that nothing was written, even if its
// deduplication record has expired and a participant now rejects its fence.
func TestFencedRetryAfterRecordExpired(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		key, lock := tagOnShard(m, 1), tagOnShard(m, 2)
		worker := c.Connect("worker", client.Config{})
		put(t, worker, key, "old")
		grant, err := worker.AcquireLock(t.Context(), lock, client.LockRequest{TTL: 10 * time.Second})
		noError(t, err)

		for _, name := range c.Names() {
			c.Net.Block(name, "worker")
		}
		result := make(chan error)
		go func() {
			_, err := worker.Put(timeoutContext(t, time.Hour), key, []byte("new"), client.WithFence(lock, grant.Token))
			result <- err
		}()
		for range 24 {
			time.Sleep(30 * time.Second)
			put(t, cl, key+"other", "x")
		}
		c.Net.Heal()

		if err := <-result; !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrOutcomeUnknown", err)
		}
		kv, err := cl.Get(t.Context(), key)
		noError(t, err)
		if string(kv.Value) != "new" {
			t.Errorf("got %q, want the first attempt to have been executed", kv.Value)
		}
	})
}

// TestRejectedTxnStaysRejected: after "lease not found", a delayed duplicate does not execute the other branch.
func TestRejectedTxnStaysRejected(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		lease := grantLease(t, cl, time.Minute)
		noError(t, cl.Revoke(t.Context(), lease))
		putOp := func(key string, lease uint64) *kvdpb.TxnOp {
			return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(key), Lease: lease}}}
		}

		for _, leasedShard := range []uint32{1, 2} {
			key := fmt.Sprint(tagOnShard(m, 1), leasedShard)
			req := &kvdpb.TxnRequest{
				Attempt:   &kvdpb.Attempt{ClientId: uint64(leasedShard), Seq: 1, FirstRev: put(t, cl, "now", "x")},
				Compares:  []*kvdpb.Compare{{Key: []byte(key), Target: &kvdpb.Compare_Version{}}},
				Then:      []*kvdpb.TxnOp{putOp(key, 0), putOp(tagOnShard(m, leasedShard), lease)},
				Otherwise: []*kvdpb.TxnOp{putOp(key, 0)},
			}
			leader := c.KV(c.leaderOfShard(1))
			if _, err := leader.Txn(t.Context(), req); status.Code(err) != codes.NotFound {
				t.Fatalf("got %v, want lease not found", err)
			}

			put(t, cl, key, "exists")
			if _, err := leader.Txn(t.Context(), req); status.Code(err) != codes.Aborted {
				t.Errorf("duplicate with the leased key on shard %d: got %v, want it to be void", leasedShard, err)
			}
		}
	})
}

// TestLostRejectionKeepsItsReason: a transaction with a revoked lease fails with ErrLeaseNotFound, even if the client has to
// retry it.
func TestLostRejectionKeepsItsReason(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		worker := c.Connect("worker", client.Config{})
		put(t, worker, "key", "")
		lease := grantLease(t, worker, time.Minute)
		noError(t, worker.Revoke(t.Context(), lease))

		branch := []client.Op{client.OpPut("key", nil, client.WithLease(lease))}
		err := withCompactedResult(t, c, cl, func() error {
			_, err := worker.Txn(t.Context(), client.Txn{If: []client.Compare{client.IfExists("key")}, Then: branch, Else: branch})
			return err
		})
		if !errors.Is(err, client.ErrLeaseNotFound) {
			t.Errorf("got %v, want ErrLeaseNotFound", err)
		}
	})
}
