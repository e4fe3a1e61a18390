package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// TestEtcdExecutedWriteIsNotRejected: "no leader" means that a write was not executed, even if the node is partitioned
// between the commit and a read that the response needs.
func TestEtcdExecutedWriteIsNotRejected(t *testing.T) {
	const step, steps = 20 * time.Millisecond, 10
	withSettledCluster(t, Config{Shards: 1, Etcd: true, Latency: step / 2}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		ctx, nodes := t.Context(), c.ConnectEtcd("app")
		leader := slices.Index(c.Names(), c.Node("n1").Leader("any"))
		follower := (leader + 1) % len(nodes)
		e := nodes[follower]
		writes := map[string]func(key []byte, lease int64) (any, error){
			"put": func(key []byte, _ int64) (any, error) {
				return e.KV.Put(ctx, &etcdpb.PutRequest{Key: key, PrevKv: true})
			},
			"delete": func(key []byte, _ int64) (any, error) {
				return e.KV.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: key, PrevKv: true})
			},
			"revoke": func(_ []byte, lease int64) (any, error) {
				return e.Lease.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease})
			},
		}

		var requests sync.WaitGroup
		partitionAt, lastLease := time.Now().Add(30*time.Second), int64(0)
		for kind, write := range writes {
			for i := range steps {
				lastLease++
				key, lease := fmt.Append(nil, kind, i), lastLease
				_, err := e.Lease.LeaseGrant(ctx, &etcdpb.LeaseGrantRequest{ID: lease, TTL: 3600})
				noError(t, err)
				_, err = e.KV.Put(ctx, &etcdpb.PutRequest{Key: key, Lease: lease})
				noError(t, err)

				requests.Go(func() {
					time.Sleep(time.Until(partitionAt) - time.Duration(i)*step)
					if _, err := write(key, lease); err == nil || !strings.Contains(err.Error(), "no leader") {
						return
					}
					resp, err := nodes[leader].KV.Range(ctx, &etcdpb.RangeRequest{Key: key})
					if kvs := resp.GetKvs(); len(kvs) == 0 || kvs[0].Version != 1 {
						t.Errorf("%s was rejected: got %v, %v, want the unchanged key", key, kvs, err)
					}
				})
			}
		}

		time.Sleep(time.Until(partitionAt))
		c.Net.Partition([]string{c.Names()[follower]}, c.NamesExcept(c.Names()[follower]))
		requests.Wait()
		c.Net.Heal()
	})
}

// TestEtcdReadOnlyTxnUnderContention: a slow, nested read-only transaction returns a consistent snapshot of keys that keep
// changing.
func TestEtcdReadOnlyTxnUnderContention(t *testing.T) {
	withSettledCluster(t, Config{Shards: 1, Etcd: true, Latency: 10 * time.Millisecond}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		follower := slices.Index(c.Names(), c.NamesExcept(c.Node("n1").Leader("any"))[0])
		kv := c.ConnectEtcd("app")[follower].KV
		var writer sync.WaitGroup
		defer writer.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		writer.Go(func() {
			for err := error(nil); err == nil; {
				_, err = kv.Put(ctx, &etcdpb.PutRequest{Key: []byte("hot")})
			}
		})
		time.Sleep(time.Second)

		read := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}}}
		nested := &etcdpb.TxnRequest{Success: slices.Repeat([]*etcdpb.RequestOp{read}, 100)}
		resp, err := kv.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: nested}}}})
		noError(t, err)

		results := resp.Responses[0].GetResponseTxn().Responses
		want := results[0].GetResponseRange().Kvs[0].Version
		if got := results[len(results)-1].GetResponseRange().Kvs[0].Version; got != want {
			t.Errorf("the last read got version %d, want %d", got, want)
		}
	})
}
