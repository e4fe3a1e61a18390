package client_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestWritesRejectReservedKeys: no plain write stores a key that lists would omit.
func TestWritesRejectReservedKeys(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		fence := client.Fence{Lock: "lock", Token: must(cl.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Hour})).Token}
		keys := []string{
			"queue/emails/{42}/status", "once/{user}/code", "barrier/{b}/x", "kvd/mirror", "{etcd/a}k", "{consul/a}k", "{zookeeper/a}n",
		}
		for _, key := range keys {
			for name, err := range map[string]error{
				"Put":             errorOf(cl.Put(ctx, key, nil)),
				"Put, WithFence":  errorOf(cl.Put(ctx, key, nil, client.WithFence(fence.Lock, fence.Token))),
				"Increment":       errorOf(cl.Increment(ctx, key, 1)),
				"IncrementWith":   errorOf(cl.IncrementWith(ctx, key, 1, client.Max(5))),
				"IncrementFenced": errorOf(cl.IncrementFenced(ctx, key, 1, fence)),
				"SetTTL":          errorOf(cl.SetTTL(ctx, key, time.Hour)),
				"RemoveTTL":       errorOf(cl.RemoveTTL(ctx, key)),
				"OpPut":           errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(key, nil)}})),
				"OpIncrement":     errorOf(cl.Txn(ctx, client.Txn{Else: []client.Op{client.OpIncrement(key, 1)}})),
				"Tx.Put":          errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put(key, nil) })),
				"Tx.Increment":    errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return tx.Increment(key, 1) })),
			} {
				if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "is reserved") {
					t.Errorf("%s of %s: got %v, want ErrInvalid for a reserved key", name, key, err)
				}
			}
		}
		if n := must(cl.Count(ctx, client.IncludeReserved())).Count; n != 0 {
			t.Errorf("got %d keys, want none", n)
		}
	})
}

// TestStoredReservedKey: a reserved key that an earlier release has accepted can be read, found and deleted.
func TestStoredReservedKey(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, c *sim.Cluster, cl *client.Client) {
		const key = "queue/emails/{42}/status"
		ctx := t.Context()
		if err := c.Put(ctx, c.Names(), key, "sent"); err != nil {
			t.Fatal(err)
		}

		if got := must(cl.Get(ctx, key)).Value; string(got) != "sent" {
			t.Errorf("got the value %q, want sent", got)
		}
		if got := must(cl.RangePage(ctx, client.Prefix("queue/emails/"), client.IncludeReserved())).KVs; len(got) != 1 {
			t.Errorf("got the keys %v, want %s", got, key)
		}
		if got := must(cl.Delete(ctx, key)).Deleted; got != 1 {
			t.Errorf("deleted %d keys, want 1", got)
		}
	})
}

// TestTagPrefix: no call selects only a part of the keys under a prefix that is aimed at the queues with a tag.
func TestTagPrefix(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		for _, text := range []string{"queue/{acme}", "queue/eu/{acme}", "once/{acme}", "barrier/{acme}"} {
			must(cl.Put(ctx, text+"/x", nil, client.AllowReserved()))
			prefix := client.Prefix(text)
			for name, err := range map[string]error{
				"Range":      firstError(cl.Range(ctx, prefix)),
				"RangePage":  errorOf(cl.RangePage(ctx, prefix)),
				"Count":      errorOf(cl.Count(ctx, prefix)),
				"Watch":      firstError(cl.Watch(ctx, prefix, client.Initial())),
				"DeleteKeys": errorOf(cl.DeleteKeys(ctx, prefix)),
				"OpRange":    errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpRange(prefix)}})),
				"Tx.Range":   errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return firstError(tx.Range(prefix)) })),
			} {
				if !errors.Is(err, client.ErrInvalid) {
					t.Errorf("%s of %s: got %v, want ErrInvalid", name, text, err)
				}
			}
			if got := must(cl.DeleteKeys(ctx, prefix, client.IncludeReserved())).Deleted; got != 1 {
				t.Errorf("%s with IncludeReserved: deleted %d keys, want 1", text, got)
			}
		}
	})
}
