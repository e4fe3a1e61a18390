package etcdapi

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestKeyspaceMoves removes the shard of a keyspace while etcd's clients write, watch and hold leases. Revisions still
// rise, the watch returns each write once, old revisions can be read, and the lease continues.
func TestKeyspaceMoves(t *testing.T) {
	t.Parallel()
	n := Start(t, Options{Shards: 2})
	cl := kvdClient(t, client.Config{Endpoints: []string{n.Endpoint}})
	const ttl = 600
	lease := grant(t, n, 0, ttl)
	if _, err := n.KV.Put(timeoutContext(t), &etcdpb.PutRequest{Key: []byte("leased"), Value: []byte("v"), Lease: lease.ID}); err != nil {
		t.Fatal(err)
	}
	m, err := cl.Admin().ClusterMap(timeoutContext(t))
	if err != nil {
		t.Fatal(err)
	}
	oldShard := m.Spaces[0].Shard

	ctx, stop := context.WithCancel(t.Context())
	w := openWatches(t.Context(), t, n.Conn)
	w.send(&etcdpb.WatchRequest{
		RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")}},
	})
	w.next()

	var written []int64 // revisions
	var writing sync.WaitGroup
	writing.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			resp, err := n.KV.Put(timeoutContext(t), &etcdpb.PutRequest{Key: fmt.Append(nil, "k", i%10), Value: fmt.Append(nil, i)})
			if err != nil {
				t.Errorf("put %d: %v", i, err)
				return
			}
			if rev := resp.Header.Revision; i > 0 && rev <= written[i-1] {
				t.Errorf("put %d has revision %d after %d", i, rev, written[i-1])
			}
			written = append(written, resp.Header.Revision)
		}
	})

	time.Sleep(200 * time.Millisecond)
	if _, _, err := cl.Admin().Reshard(timeoutContext(t), client.ShardChange{Remove: []uint32{oldShard}}, false); err != nil {
		t.Fatal(err)
	}
	if err := check.AwaitShards(timeoutContext(t), cl, 3-oldShard); err != nil {
		t.Fatal(err)
	}
	time.Sleep(200 * time.Millisecond)
	stop()
	writing.Wait()

	m, err = cl.Admin().ClusterMap(timeoutContext(t))
	if err != nil || m.Spaces[0].Shard == oldShard {
		t.Errorf("the keyspace is still on shard %d, %v", oldShard, err)
	}

	for left := written; len(left) > 0; {
		for _, e := range w.next().Events {
			if e.Kv.ModRevision != left[0] {
				t.Fatalf("the watch returned revision %d, want %d", e.Kv.ModRevision, left[0])
			}
			left = left[1:]
		}
	}

	old, err := n.KV.Range(timeoutContext(t), &etcdpb.RangeRequest{Key: []byte("k0"), Revision: written[0]})
	if err != nil || len(old.Kvs) != 1 || string(old.Kvs[0].Value) != "0" {
		t.Errorf("k0 was %v at revision %d, %v", old.GetKvs(), written[0], err)
	}

	if got := keepAlive(t, n, lease.ID); got != ttl {
		t.Errorf("the lease has a TTL of %d s", got)
	}
	if _, err := n.Lease.LeaseRevoke(timeoutContext(t), &etcdpb.LeaseRevokeRequest{ID: lease.ID}); err != nil {
		t.Fatal(err)
	}
	if left, err := n.KV.Range(timeoutContext(t), &etcdpb.RangeRequest{Key: []byte("leased")}); err != nil || len(left.Kvs) != 0 {
		t.Errorf("the key has outlived its lease: %v, %v", left.GetKvs(), err)
	}
}
