package server_test

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

// Each kind of large response waits while the budget is exhausted, and is complete afterwards. Small requests do not wait,
// and nothing stays charged once the client is gone.
func TestLargeResponsesWaitForMemory(t *testing.T) {
	cfg := singleNodeConfig(t.TempDir())
	cfg.MaxMemory = 512 << 20
	node := openNode(t, cfg)
	eventually(t, node.Ready)
	budget, conn := node.Memory(), dial(t, node.ClientAddr())
	if got := budget.Limit() >> 20; got != 160 {
		t.Errorf("got a budget of %d MiB, want 160", got)
	}

	kv, value := kvdpb.NewKVClient(conn), strings.Repeat("v", server.MaxValueBytes)
	put, err := kv.Put(testContext(t), putReq("large", value))
	if err != nil {
		t.Fatal(err)
	}

	full := budget.Consumer("test", memory.Responses).For("")
	for name, read := range readsOfPut(kv, "large", value, put) {
		full.ForceResize(budget.Limit())
		ctx, cancel := context.WithCancel(testContext(t))
		sizes := make(chan int, 1)
		go func() {
			resp, err := read(ctx)
			if err != nil {
				t.Errorf("%s: %v", name, err)
				sizes <- 0
				return
			}
			sizes <- proto.Size(resp)
		}()

		eventually(t, func() error {
			for _, u := range budget.Usage() {
				if u.Waiting > 0 || len(sizes) > 0 {
					return nil
				}
			}
			return fmt.Errorf("%s neither waits nor returns", name)
		})

		if _, err := kv.Put(ctx, putReq("small", "v")); err != nil {
			t.Errorf("small put during %s: %v", name, err)
		}
		if _, err := kv.Get(ctx, getReq("small")); err != nil {
			t.Errorf("small get during %s: %v", name, err)
		}
		if len(sizes) > 0 {
			t.Errorf("%s did not wait for memory", name)
		}

		full.Release()
		if got := <-sizes; got < len(value) {
			t.Errorf("%s: got %d bytes, want at least %d", name, got, len(value))
		}
		cancel()
		eventually(t, func() error {
			if name == "watch" {
				runtime.GC() // gRPC may drop the next event without freeing it, and then only a collection ends its charge
			}
			for _, u := range budget.Usage() {
				if u.Bytes != 0 && u.Name != "client_connections" {
					return fmt.Errorf("after %s: got %+v, want no bytes", name, u)
				}
			}
			return nil
		})
	}

	conn.Close()
	eventually(t, func() error {
		if budget.Used() != 0 {
			return fmt.Errorf("got %+v, want no bytes", budget.Usage())
		}
		return nil
	})
}

// readsOfPut returns the requests whose response contains the value of a put, by name.
func readsOfPut(kv kvdpb.KVClient, name, value string, put *kvdpb.PutResponse) map[string]func(context.Context) (proto.Message, error) {
	key := []byte(name)
	end := []byte(name + "0")
	header := &kvdpb.Header{Shard: put.Header.Shard}
	replace := &kvdpb.PutOp{Key: key, Value: []byte(value), Prev: true}

	return map[string]func(context.Context) (proto.Message, error){
		"get": func(ctx context.Context) (proto.Message, error) { return kv.Get(ctx, getReq(name)) },
		"put": func(ctx context.Context) (proto.Message, error) { return kv.Put(ctx, &kvdpb.PutRequest{Op: replace}) },
		"history": func(ctx context.Context) (proto.Message, error) {
			return kv.History(ctx, &kvdpb.HistoryRequest{Key: key})
		},
		"reading txn": func(ctx context.Context) (proto.Message, error) {
			get := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Get{Get: &kvdpb.GetOp{Key: key}}}
			return kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{get, get}})
		},
		"writing txn": func(ctx context.Context) (proto.Message, error) {
			return kv.Txn(ctx, &kvdpb.TxnRequest{Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_Put{Put: replace}}}})
		},
		"range": func(ctx context.Context) (proto.Message, error) {
			stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: header, Start: key, End: end})
			if err != nil {
				return nil, err
			}
			return stream.Recv()
		},
		"batch": func(ctx context.Context) (proto.Message, error) {
			stream, err := kv.Batch(ctx)
			if err != nil {
				return nil, err
			}
			stream.Send(&kvdpb.BatchRequest{Id: 1, Gets: getOps(name)})
			return stream.Recv()
		},
		"watch": func(ctx context.Context) (proto.Message, error) {
			stream, err := kv.Watch(ctx)
			if err != nil {
				return nil, err
			}
			create := &kvdpb.WatchCreate{Watch: 1, Start: key, End: end, After: put.Revision - 1}
			stream.Send(&kvdpb.WatchRequest{Header: header, Request: &kvdpb.WatchRequest_Create{Create: create}})
			for {
				if resp, err := stream.Recv(); err != nil || resp.Error != nil || len(resp.Events) > 0 {
					return resp, err
				}
			}
		},
	}
}

// Large writes that exceed a shard's queue wait, so their clients need not send them again.
func TestLargeWritesAreNotRejected(t *testing.T) {
	kv := startCluster(t, 1).kvClient("n1")
	req, ctx := putReq("key", strings.Repeat("v", server.MaxValueBytes)), testContext(t)
	errs := make(chan error, 40)
	for range cap(errs) {
		go func() {
			_, err := kv.Put(ctx, req)
			errs <- err
		}()
	}
	for range cap(errs) {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}
}

// A write that gets no memory is rejected as overloaded if lease renewals would have to wait behind it.
func TestRenewalPassesWaitingWrite(t *testing.T) {
	node := startCluster(t, 1).nodes["n1"]
	conn := dial(t, node.ClientAddr())
	lease, err := kvdpb.NewLeaseClient(conn).Grant(testContext(t), &kvdpb.LeaseGrantRequest{TtlMs: 600_000})
	if err != nil {
		t.Fatal(err)
	}
	full := node.Memory().Consumer("test", memory.Requests).For("")
	full.ForceResize(node.Memory().Limit())
	b := openBatch(t, kvdpb.NewKVClient(conn))
	resp := b.call(&kvdpb.BatchRequest{Id: 1, Writes: []*kvdpb.WriteOp{putOp("k", strings.Repeat("v", server.MaxValueBytes))}})
	if got := resp.Error.GetReason(); got != kvdpb.Reason_REASON_OVERLOADED {
		t.Errorf("large put: got %v, want overloaded", got)
	}
	resp = b.call(&kvdpb.BatchRequest{Id: 2, Header: &kvdpb.Header{Shard: lease.Header.Shard}, KeepAlive: []uint64{lease.Lease}})
	if len(resp.Kept) != 1 || resp.Kept[0].Error != nil {
		t.Errorf("renewal: got %v, want one renewed lease", resp)
	}
}
