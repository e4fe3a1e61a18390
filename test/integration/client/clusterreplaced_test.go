package client_test

import (
	"errors"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// acknowledgeWrites returns a batch handler that acknowledges each write at the given revision, and appends its key to
// keys.
func acknowledgeWrites(revision uint64, keys *[]string) func(*kvdpb.BatchRequest) *kvdpb.BatchResponse {
	return func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
		resp := &kvdpb.BatchResponse{Header: &kvdpb.ResponseHeader{Revision: revision}}
		for _, w := range req.Writes {
			*keys = append(*keys, string(w.GetPut().GetKey()))
			resp.Writes = append(resp.Writes, &kvdpb.WriteResult{Revision: revision})
		}
		return resp
	}
}

// startAt serves one fake node at the addresses of several, so that it stands for a whole cluster.
func (f *fakeNetwork) startAt(n *fakeNode, names ...string) (end func()) {
	var ends []func()
	for _, name := range names {
		ends = append(ends, f.startNode(name, n))
	}
	return func() {
		for _, end := range ends {
			end()
		}
	}
}

// TestReplacedCluster stops a cluster while a write is in progress, and starts another cluster at the same addresses.
// The client switches to the new cluster. It must not send it any write that began in the old one, and has to report
// these writes as failed.
func TestReplacedCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const oldRevision = 1 << 40
		var before, after []string // keys that were written
		old := &fakeNode{clusterMap: newClusterMap("old", 1, 2, "n1", "n2")}
		old.onBatch = acknowledgeWrites(oldRevision, &before)
		end := f.startAt(old, "n1", "n2")
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()
		ctx := timeoutContext(t, time.Minute)
		first, err := cl.Put(ctx, "first", nil)
		if err != nil {
			t.Fatal(err)
		}
		replaced := 0
		defer cl.Internal().OnReplaced(func() { replaced++ })()

		old.withLock(func() { old.onBatch = func(*kvdpb.BatchRequest) *kvdpb.BatchResponse { return nil } })
		var waiting sync.WaitGroup
		waiting.Go(func() {
			_, err := cl.Put(ctx, "in progress", nil)
			if !errors.Is(err, client.ErrOutcomeUnknown) || !errors.Is(err, client.ErrClusterReplaced) {
				t.Errorf("a write that the old cluster may have executed: %v", err)
			}
			var unknown *client.OutcomeUnknownError
			if errors.As(err, &unknown) {
				if s, err := unknown.Settle(ctx); !errors.Is(err, client.ErrClusterReplaced) {
					t.Errorf("settled in the new cluster: %+v, %v", s, err)
				}
			}
		})
		synctest.Wait()

		// A write into a connection whose end the client has not noticed yet would rightly have an unknown outcome.
		end()
		time.Sleep(100 * time.Millisecond)
		waiting.Go(func() {
			if _, err := cl.Put(ctx, "not sent", nil); !errors.Is(err, client.ErrClusterReplaced) || errors.Is(err, client.ErrOutcomeUnknown) {
				t.Errorf("a write that began in the old cluster, and was not sent: %v", err)
			}
		})
		waiting.Go(func() {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put("transaction", nil) })
			if !errors.Is(err, client.ErrClusterReplaced) {
				t.Errorf("a transaction that began in the old cluster: %v", err)
			}
		})
		time.Sleep(time.Second)

		replacement := &fakeNode{clusterMap: newClusterMap("new", 1, 2, "n1", "n2")}
		replacement.onBatch = acknowledgeWrites(2*oldRevision, &after)
		defer f.startAt(replacement, "n1", "n2")()
		waiting.Wait()

		if replaced != 1 {
			t.Errorf("OnReplaced was called %d times", replaced)
		}
		if _, err := cl.Put(ctx, "second", nil); err != nil {
			t.Errorf("a write to the new cluster: %v", err)
		}
		if len(after) != 1 || after[0] != "second" {
			t.Errorf("the new cluster was sent %q, want the second alone", after)
		}

		// Revisions of the old cluster count as compacted. So an application that wants to continue from such a revision starts
		// over.
		_, getErr := cl.Get(ctx, "k", client.AtRevision(first.Revision))
		for name, err := range map[string]error{
			"get":   getErr,
			"range": firstError(cl.Range(ctx, client.AtRevision(first.Revision))),
			"watch": firstError(cl.Watch(ctx, client.FromRevision(first.Revision+1))),
		} {
			var compacted *client.CompactedError
			if !errors.Is(err, client.ErrClusterReplaced) || !errors.As(err, &compacted) || compacted.Oldest <= first.Revision {
				t.Errorf("%s at a revision of the old cluster: %v", name, err)
			}
		}
	})
}

// TestReplacedDuringWatch: if a cluster is replaced, the watches and sessions of its clients end with
// ErrClusterReplaced.
func TestReplacedDuringWatch(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		end := f.startAt(&fakeNode{clusterMap: newClusterMap("old", 1, 2, "n1", "n2")}, "n1", "n2")
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()
		s, err := concurrency.NewSession(cl)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close(t.Context())

		watched := make(chan error, 1)
		go func() { watched <- firstError(cl.Watch(timeoutContext(t, time.Minute), client.FromRevision(5))) }()
		time.Sleep(time.Second)
		end()
		defer f.startAt(&fakeNode{clusterMap: newClusterMap("new", 1, 2, "n1", "n2")}, "n1", "n2")()

		if err := <-watched; !errors.Is(err, client.ErrClusterReplaced) || !errors.Is(err, client.ErrCompacted) {
			t.Errorf("the watch ended with %v", err)
		}
		if err := s.Err(); !errors.Is(err, concurrency.ErrSessionLost) || !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("the session: %v", err)
		}
	})
}

// TestOneEndpointOfOtherCluster: a client does not switch to another cluster because one of its endpoints belongs to
// that cluster, even while its own cluster is down.
func TestOneEndpointOfOtherCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var ownKeys, otherKeys []string
		start := func(name, cluster string, keys *[]string, nodes ...string) func() {
			n := &fakeNode{clusterMap: newClusterMap(cluster, 1, 2, nodes...)}
			n.onBatch = acknowledgeWrites(1<<40, keys)
			return f.startNode(name, n)
		}
		end := start("n1", "own", &ownKeys, "n1")
		cl, done := f.connect(client.Config{}, "n1", "elsewhere")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "first", nil); err != nil {
			t.Fatal(err)
		}

		defer start("elsewhere", "other", &otherKeys, "elsewhere")()
		end()
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "second", nil); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("while its cluster is down: %v", err)
		}

		defer start("n1", "own", &ownKeys, "n1")()
		if _, err := cl.Put(timeoutContext(t, 20*time.Second), "third", nil); err != nil {
			t.Errorf("when its cluster is back: %v", err)
		}
		if len(ownKeys) != 2 || len(otherKeys) != 0 {
			t.Errorf("its own cluster was sent %q, the other one %q", ownKeys, otherKeys)
		}
	})
}

// TestNodeJoinedOtherCluster: a node in the client's cluster map now belongs to another cluster. The client uses the
// remaining nodes, and does not keep fetching the map.
func TestNodeJoinedOtherCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var ownKeys, otherKeys []string
		n := &fakeNode{clusterMap: newClusterMap("own", 1, 2, "n1", "n2"), onBatch: acknowledgeWrites(1<<40, &ownKeys)}
		n.clusterMap.Leaders = append(n.clusterMap.Leaders, shardLeader(1, "n2"), shardLeader(2, "n2")) // the map of n1 is outdated
		defer f.startNode("n1", n)()
		defer f.startNode("n2", &fakeNode{clusterMap: newClusterMap("other", 1, 2, "n2"), onBatch: acknowledgeWrites(1<<40, &otherKeys)})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		for i := range 10 {
			if _, err := cl.Put(timeoutContext(t, time.Minute), strconv.Itoa(i), nil); err != nil {
				t.Error(err)
			}
			time.Sleep(10 * time.Second)
		}

		n.mu.Lock()
		defer n.mu.Unlock()
		if fetches := len(n.metadataByMethod[kvdpb.Cluster_GetMap_FullMethodName]); len(ownKeys) != 10 || len(otherKeys) != 0 || fetches > 200 {
			t.Errorf("its own cluster was sent %q, the other one %q; the map was requested %d times", ownKeys, otherKeys, fetches)
		}
	})
}

// TestNodeBecomesOtherCluster turns the nodes of a cluster into those of another cluster while their connections stay
// open. They then reject writes that were meant for the first cluster, and the client gets the map of the second
// one.
func TestNodeBecomesOtherCluster(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var first, second []string // keys written to each cluster
		n := &fakeNode{clusterMap: newClusterMap("first", 1, 2, "n1", "n2")}
		n.onBatch = func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
			id, keys := n.clusterMap.Map.ClusterId, &first
			if req.Header.Cluster != kvdpb.ClusterHash(id) {
				return &kvdpb.BatchResponse{Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_OTHER_CLUSTER, Message: "this is " + id}}
			}
			if id != "first" {
				keys = &second
			}
			return acknowledgeWrites(1<<40, keys)(req)
		}
		defer f.startAt(n, "n1", "n2")()
		cl, done := f.connect(client.Config{}, "n1", "n2")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "one", nil); err != nil {
			t.Fatal(err)
		}

		n.withLock(func() { n.clusterMap = newClusterMap("second", 1, 2, "n1", "n2") })
		if _, err := cl.Put(timeoutContext(t, time.Minute), "two", nil); !errors.Is(err, client.ErrClusterReplaced) || errors.Is(err, client.ErrOutcomeUnknown) {
			t.Errorf("a write that began in the first cluster: %v", err)
		}
		if _, err := cl.Put(timeoutContext(t, time.Minute), "three", nil); err != nil {
			t.Errorf("a write to the second one: %v", err)
		}

		n.mu.Lock()
		defer n.mu.Unlock()
		if len(first) != 1 || len(second) != 1 || second[0] != "three" {
			t.Errorf("the first cluster has executed %q, the second one %q", first, second)
		}
	})
}

// TestClusterMovedAway: a cluster gets new addresses, and another cluster gets its old ones, as DHCP may do. The client
// finds its own cluster again through its endpoint.
func TestClusterMovedAway(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var ownKeys, otherKeys []string
		endpoint := &fakeNode{clusterMap: newClusterMap("own", 1, 2, "old"), onBatch: acknowledgeWrites(1<<40, &ownKeys)}
		defer f.startNode("endpoint", endpoint)()
		end := f.startNode("old", &fakeNode{clusterMap: newClusterMap("own", 1, 2, "old"), onBatch: acknowledgeWrites(1<<40, &ownKeys)})
		cl, done := f.connect(client.Config{}, "endpoint")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "first", nil); err != nil {
			t.Fatal(err)
		}

		end()
		defer f.startNode("new", &fakeNode{clusterMap: newClusterMap("own", 2, 2, "new"), onBatch: acknowledgeWrites(1<<40, &ownKeys)})()
		endpoint.withLock(func() { endpoint.clusterMap = newClusterMap("own", 2, 2, "new") })
		defer f.startNode("old", &fakeNode{clusterMap: newClusterMap("other", 1, 2, "old"), onBatch: acknowledgeWrites(1<<40, &otherKeys)})()

		if _, err := cl.Put(timeoutContext(t, time.Minute), "second", nil); err != nil {
			t.Errorf("after the move: %v", err)
		}
		if len(ownKeys) != 2 || len(otherKeys) != 0 {
			t.Errorf("its own cluster was sent %q, the other one %q", ownKeys, otherKeys)
		}
	})
}

// TestOwnClusterBrieflyDown: the client's only endpoint has become a node of another cluster. While the nodes in the
// client's map are briefly unreachable, it waits for them, and writes nothing to the other cluster.
func TestOwnClusterBrieflyDown(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var ownKeys, otherKeys []string
		start := func(name, cluster string, keys *[]string, nodes ...string) func() {
			return f.startNode(name, &fakeNode{clusterMap: newClusterMap(cluster, 1, 2, nodes...), onBatch: acknowledgeWrites(1<<40, keys)})
		}
		end := start("endpoint", "own", &ownKeys, "n1")
		stop := start("n1", "own", &ownKeys, "n1")
		cl, done := f.connect(client.Config{}, "endpoint")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "first", nil); err != nil {
			t.Fatal(err)
		}

		end()
		defer start("endpoint", "other", &otherKeys, "endpoint")()
		stop()
		back := make(chan func(), 1)
		time.AfterFunc(3*time.Second, func() { back <- start("n1", "own", &ownKeys, "n1") })

		if _, err := cl.Put(timeoutContext(t, time.Minute), "second", nil); err != nil {
			t.Errorf("when its cluster is back: %v", err)
		}
		defer (<-back)()
		if len(ownKeys) != 2 || len(otherKeys) != 0 {
			t.Errorf("its own cluster was sent %q, the other one %q", ownKeys, otherKeys)
		}
	})
}

// TestReplacedAtNewAddresses: the endpoints now lead to a new cluster at other addresses. The client switches to it
// after its own cluster has been down for a while.
func TestReplacedAtNewAddresses(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var oldKeys, newKeys []string
		start := func(cluster, node string, keys *[]string) func() {
			n := &fakeNode{clusterMap: newClusterMap(cluster, 1, 2, node), onBatch: acknowledgeWrites(1<<40, keys)}
			return f.startAt(n, "endpoint1", "endpoint2", node)
		}
		end := start("old", "n1", &oldKeys)
		cl, done := f.connect(client.Config{}, "endpoint1", "endpoint2")
		defer done()
		if _, err := cl.Put(timeoutContext(t, time.Minute), "first", nil); err != nil {
			t.Fatal(err)
		}

		end()
		defer start("new", "n2", &newKeys)()

		if _, err := cl.Put(timeoutContext(t, time.Minute), "second", nil); !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("a write that began before the switch: %v", err)
		}
		if _, err := cl.Put(timeoutContext(t, time.Minute), "third", nil); err != nil || len(newKeys) != 1 {
			t.Errorf("a write after the switch: %v; the new cluster was sent %q", err, newKeys)
		}
	})
}
