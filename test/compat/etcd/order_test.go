package etcd

import (
	"fmt"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestRevisionsInOrder: a write that starts after another one has completed has a higher revision, no matter which keys
// and nodes they use. A read of a missing key returns the current revision of the keyspace. Kubernetes' caches depend
// on both.
func TestRevisionsInOrder(t *testing.T) {
	t.Parallel()
	c, ctx := start(t), testContext(t)
	var nodes []*clientv3.Client
	for _, addr := range c.EtcdEndpoints() {
		nodes = append(nodes, dial(t, addr))
	}

	last := int64(0)
	for i := range 300 {
		put, err := nodes[i%len(nodes)].Put(ctx, fmt.Sprintf("order/%d", i%8), "x")
		if err != nil {
			t.Fatal(err)
		}
		if put.Header.Revision <= last {
			t.Fatalf("write %d has revision %d, but the one before has %d", i, put.Header.Revision, last)
		}
		last = put.Header.Revision

		get, err := nodes[(i+1)%len(nodes)].Get(ctx, "missing")
		if err != nil {
			t.Fatal(err)
		}
		if get.Header.Revision < last {
			t.Fatalf("a read after write %d has revision %d, but the write has %d", i, get.Header.Revision, last)
		}
	}

	var mu sync.Mutex // guards seen
	seen := map[int64]bool{}
	var writers sync.WaitGroup
	for w := range 16 {
		writers.Go(func() {
			for i := range 50 {
				put, err := nodes[w%len(nodes)].Put(ctx, fmt.Sprintf("order/%d/%d", w, i), "x")
				if err != nil {
					t.Error(err)
					return
				}

				mu.Lock()
				if seen[put.Header.Revision] {
					t.Errorf("two writes have revision %d", put.Header.Revision)
				}
				seen[put.Header.Revision] = true
				mu.Unlock()
			}
		})
	}
	writers.Wait()
}
