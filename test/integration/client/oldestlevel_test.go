package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// mapAtLevel returns the map of a cluster at a level, whose nodes n1, n2 and so on support the given ones.
func mapAtLevel(epoch uint64, clusterLevel uint32, supported ...uint32) *kvdpb.GetMapResponse {
	var names []string
	for i := range supported {
		names = append(names, fmt.Sprint("n", i+1))
	}
	m := newClusterMap("c", epoch, 2, names...)
	m.Map.FeatureLevel = clusterLevel
	for i, n := range m.Map.Nodes {
		n.FeatureLevel = supported[i]
	}
	m.Leaders = []*kvdpb.ShardLeader{shardLeader(1, "n1"), shardLeader(2, "n1")}
	return m
}

func commitsTxn(*kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
	return &kvdpb.TxnResponse{Header: &kvdpb.ResponseHeader{Revision: 2}, Succeeded: true, Revision: 2, Results: []*kvdpb.TxnResult{{}}}, nil
}

func putWithTTL(ctx context.Context, cl *client.Client) error {
	return errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut("k", nil, client.WithTTL(time.Second))}}))
}

// TestOldClusterGetsNoRequest: below level.Oldest, no data request and no change reaches a node, which might ignore its options.
// The error and the health say what to do.
func TestOldClusterGetsNoRequest(t *testing.T) {
	for advice, supported := range map[string][]uint32{
		"stop all nodes and start them with this release (not upgraded: n1)": {0},
		"(not upgraded: n2); if a node is permanently lost":                  {level.Newest, level.Oldest - 1},
		"run 'kvctl upgrade finish' to finalize":                             {level.Oldest},
	} {
		withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
			n := &fakeNode{clusterMap: mapAtLevel(5, 0, supported...)}
			defer f.startNode("n1", n)()
			cl, done := f.connect(client.Config{}, "n1")
			defer done()

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // a wait for the fake node would never end
			defer cancel()
			firstError := func(name string) error {
				if name == "watch" {
					for _, err := range cl.Watch(ctx, client.Prefix("k")) {
						return err
					}
				}
				for _, err := range cl.Range(ctx, client.Prefix("k")) {
					return err
				}
				return nil
			}
			for name, err := range map[string]error{
				"put":       errorOf(cl.Put(ctx, "k", nil, client.WithTTL(time.Second))),
				"get":       errorOf(cl.Get(ctx, "k")),
				"get many":  errorOf(cl.GetMany(ctx, []string{"a", "b"})),
				"increment": errorOf(cl.IncrementWith(ctx, "k", 1, client.Max(1))),
				"delete":    errorOf(cl.DeletePrefix(ctx, "k")),
				"txn":       putWithTTL(ctx, cl),
				"transact":  errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put("k", nil) })),
				"grant":     errorOf(cl.Grant(ctx, time.Minute)),
				"lock":      errorOf(cl.AcquireLock(ctx, "l", client.LockRequest{TTL: time.Minute})),
				"lock wait": cl.AwaitLock(ctx, "l", 1),
				"range":     firstError("range"),
				"watch":     firstError("watch"),
				"keyspace":  errorOf(cl.Admin().CreateKeyspace(ctx, "k", 1)),
				"read-only": errorOf(cl.Admin().SetReadOnly(ctx, true)),
			} {
				if !errors.Is(err, client.ErrRefused) || !strings.Contains(err.Error(), advice) {
					t.Errorf("%s: got %v, want ErrRefused with %q", name, err, advice)
				}
			}

			health, err := cl.Admin().Health(ctx)
			if err != nil || !strings.Contains(strings.Join(health.Problems, "\n"), advice) {
				t.Errorf("got the problems %q and %v, want %q", health.Problems, err, advice)
			}
			n.withLock(func() {
				for method := range n.metadataByMethod {
					if method != kvdpb.Cluster_GetMap_FullMethodName && method != kvdpb.Cluster_NodeStatus_FullMethodName {
						t.Errorf("the node has received %s", method)
					}
				}
			})
		})
	}
}

// TestOldMapIsConfirmed: a request succeeds as soon as the cluster has raised its level, although the client's map is older.
func TestOldMapIsConfirmed(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		n := &fakeNode{clusterMap: mapAtLevel(5, 0, level.Oldest), onTxn: commitsTxn}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{Unary: true}, "n1")
		defer done()
		requireErrorIs(t, putWithTTL(t.Context(), cl), client.ErrRefused)

		n.withLock(func() { n.clusterMap = mapAtLevel(6, level.Oldest, level.Oldest) })
		requireErrorIs(t, putWithTTL(t.Context(), cl), nil)
	})
}

// TestRequestAwaitsMigration: if the nodes are about to raise the level, a request waits for that within its deadline.
func TestRequestAwaitsMigration(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		n := &fakeNode{clusterMap: mapAtLevel(5, 0, level.Newest), onTxn: commitsTxn}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{Unary: true}, "n1")
		defer done()

		err := putWithTTL(timeoutContext(t, time.Second), cl)
		if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "the nodes raise it within seconds") {
			t.Errorf("got %v, want ErrUnavailable with the reason", err)
		}

		time.AfterFunc(2*time.Second, func() {
			n.withLock(func() { n.clusterMap = mapAtLevel(6, level.Oldest, level.Newest) })
		})
		requireErrorIs(t, putWithTTL(timeoutContext(t, 5*time.Second), cl), nil)
	})
}
