package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestRecoverStaleReplicaDuringRestore: a shard stays closed if it is recovered from a replica that missed the start of a
// restore. Otherwise a client's write would make the resumed restore fail, and open the other shards.
func TestRecoverStaleReplicaDuringRestore(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		replicas := m.Shards[len(m.Shards)-1].Replicas
		c.StopNode(replicas[0])
		ctx := timeoutContext(t, moveTimeout)
		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		var kvs []client.KeyValue
		for i := range 30 {
			kvs = append(kvs, client.KeyValue{Key: fmt.Sprint("key", i), CreateRevision: 1, ModRevision: 1, Version: 1})
		}
		noError(t, cl.Admin().Import(ctx, kvs))

		c.Crash(replicas[1])
		c.Crash(replicas[2])
		c.StartNode(replicas[0])
		time.Sleep(quietTime)
		plan, err := cl.Admin().PlanRecovery(ctx)
		noError(t, err)
		noError(t, cl.Admin().Recover(ctx, plan))
		time.Sleep(10 * time.Second)

		cl = c.Connect("operator", client.Config{})
		for _, kv := range kvs {
			if _, err := cl.Put(timeoutContext(t, 500*time.Millisecond), kv.Key, nil); err == nil {
				t.Errorf("put %s: got success, want a closed shard", kv.Key)
			}
		}

		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		noError(t, cl.Admin().Import(ctx, kvs))
		noError(t, cl.Admin().FinishRestore(ctx))
		for _, kv := range kvs {
			_, err := cl.Get(ctx, kv.Key)
			noError(t, err)
		}
	})
}

// TestResumeRestoreWithShardInUse: a recovery rolls a shard back to before a restore, when it still had keys. The restore
// cannot resume until they are deleted, and must not open the other shards.
func TestResumeRestoreWithShardInUse(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		var kvs []client.KeyValue
		for i := range 30 {
			kvs = append(kvs, client.KeyValue{Key: fmt.Sprint("key", i), CreateRevision: 1, ModRevision: 1, Version: 1})
			put(t, cl, kvs[i].Key, "old")
		}
		time.Sleep(time.Second)
		replicas := m.Shards[len(m.Shards)-1].Replicas
		c.StopNode(replicas[0])
		ctx := timeoutContext(t, moveTimeout)
		_, err := cl.DeleteAll(ctx)
		noError(t, err)
		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		noError(t, cl.Admin().Import(ctx, kvs[:15]))

		c.Crash(replicas[1])
		c.Crash(replicas[2])
		c.StartNode(replicas[0])
		time.Sleep(quietTime)
		plan, err := cl.Admin().PlanRecovery(ctx)
		noError(t, err)
		noError(t, cl.Admin().Recover(ctx, plan))
		time.Sleep(10 * time.Second)

		cl = c.Connect("operator", client.Config{})
		if err := cl.Admin().BeginRestore(ctx, 0 /* above */); err == nil || errors.Is(err, client.ErrRefused) {
			t.Errorf("resume: got %v, want an error about the partial restore", err)
		}
		if n, err := cl.Count(timeoutContext(t, 5*time.Second)); err == nil {
			t.Fatalf("got %d of %d keys, want closed shards", n.Count, len(kvs))
		}

		for _, kv := range kvs {
			_, _ = cl.Delete(timeoutContext(t, 500*time.Millisecond), kv.Key) // fails on the closed shards
		}
		noError(t, cl.Admin().BeginRestore(ctx, 0 /* above */))
		noError(t, cl.Admin().Import(ctx, kvs))
		noError(t, cl.Admin().FinishRestore(ctx))
		for _, kv := range kvs {
			_, err := cl.Get(ctx, kv.Key)
			noError(t, err)
		}
	})
}
