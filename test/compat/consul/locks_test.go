package consul

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestLocksWhileLeadersDie has 16 clients take turns at a lock while nodes are killed. The history of the lock must
// show a release between any two holders.
func TestLocksWhileLeadersDie(t *testing.T) {
	cluster := start(t, 3)
	nodes := make([]*api.Client, 3)
	for i := range nodes {
		nodes[i] = dial(t, cluster.Node(i).ConsulAddr)
	}

	var terms atomic.Int64
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	for i := range 16 {
		session, _, err := nodes[i%3].Session().Create(&api.SessionEntry{TTL: "1m"}, nil)
		if err != nil {
			t.Fatal(err)
		}
		clients.Go(func() { takeTurns(ctx, nodes, &api.KVPair{Key: "leader", Session: session}, &terms) })
	}

	for i := range nodes {
		want := terms.Load() + 20
		poll.Eventually(t, testTimeout, time.Millisecond, poll.True("20 more terms", func() bool { return terms.Load() >= want }))
		cluster.Kill(i)
		cluster.StartNode(i)
		cluster.WaitHealthy(testTimeout)
	}
	stop()
	clients.Wait()

	var held string
	changes := 0
	last, err := cluster.Client().Put(t.Context(), "{consul/dc1}end", nil, client.AllowReserved())
	if err != nil {
		t.Fatal(err)
	}

	for u, err := range cluster.Client().Watch(t.Context(), client.Key("{consul/dc1}kleader\x00h"), client.FromRevision(1)) {
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range u.Events {
			changes++
			if !e.Deleted && held != "" && held != string(e.KV.Value) {
				t.Errorf("at revision %d, %s gets the lock, but %s still holds it", e.KV.ModRevision, e.KV.Value, held)
			}
			held = string(e.KV.Value) // empty: no holder
		}
		if u.Revision >= last.Revision {
			break
		}
	}

	t.Logf("the lock was held %d times; its holder changed %d times", terms.Load(), changes)
	if int64(changes) < terms.Load() {
		t.Errorf("the history has only %d changes for %d holders", changes, terms.Load())
	}
}

// takeTurns acquires and releases a lock until ctx is done. If a node does not respond, it fails over to the next one.
func takeTurns(ctx context.Context, nodes []*api.Client, lock *api.KVPair, terms *atomic.Int64) {
	options := new(api.QueryOptions).WithContext(ctx)
	write := new(api.WriteOptions).WithContext(ctx)
	for node := 0; ctx.Err() == nil; {
		kv := nodes[node%len(nodes)].KV()
		held, _, err := kv.Acquire(lock, write)
		if err == nil && held {
			terms.Add(1)
			_, _, err = kv.Release(lock, write) // if this fails, the client acquires its own lock again
		} else if err == nil {
			var current *api.KVPair
			var meta *api.QueryMeta
			current, meta, err = kv.Get(lock.Key, options)
			if err == nil && current != nil && current.Session != "" {
				_, _, err = kv.Get(lock.Key, (&api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: time.Second}).WithContext(ctx))
			}
		}
		if err != nil {
			node++
		}
	}
}
