//go:build memory && linux

package memory

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
)

const etcdListKeys = 300

var etcdCases = []loadCase{
	{name: "etcd-get-unread", fill: fillEtcd(hotKeys), load: etcdGetUnread, probe: probeEtcd},
	{name: "etcd-get-burst", short: true, fill: fillEtcd(hotKeys), load: etcdGetBurst, probe: probeEtcd},
	{name: "etcd-range", fill: fillEtcd(etcdListKeys), load: etcdRange, probe: probeEtcd},
	{name: "etcd-range-burst", fill: fillEtcd(hotKeys), load: etcdRangeBurst, probe: probeEtcd},
	{name: "etcd-txn-write-reads", fill: fillEtcd(txnValues), load: etcdTxnWriteReads, probe: probeEtcd},
	{name: "etcd-put", load: etcdPutBurst, probe: probeEtcd},
	{name: "etcd-watchers-unread", load: etcdWatchersUnread, probe: probeEtcd},
	{name: "etcd-watcher-behind", load: etcdWatcherBehind, probe: probeEtcd},
	{name: "etcd-large-delete", fill: fillEtcdDirectories, load: etcdLargeDeletes, probe: probeEtcd},
	{name: "etcd-small-burst", load: etcdSmallBurst, probe: probeEtcd},
	{name: "etcd-watches", load: etcdWatches, probe: probeEtcd},
	{name: "etcd-idle", load: idleConnections(openEtcd), probe: probeEtcd},
}

func etcdPut(ctx context.Context, conn *etcdclient.Conn, key string, value []byte) error {
	_, err := conn.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Value: value})
	return err
}

func etcdGet(ctx context.Context, conn *etcdclient.Conn, key string) error {
	return retry(ctx, func() error {
		resp, err := conn.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte(key)})
		return wantCount("keys", len(resp.GetKvs()), 1, err)
	})
}

func etcdWatchRequest(key string) *etcdpb.WatchRequest {
	return &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte(key)}}}
}

func probeEtcd(n *node, host string) func(context.Context) error {
	conn := n.dialGRPC(n.EtcdAddr, host)
	return func(ctx context.Context) error {
		if err := etcdPut(ctx, conn, "probe", nil); err != nil {
			return err
		}
		return etcdGet(ctx, conn, "probe")
	}
}

func fillEtcd(keys int) step {
	return func(ctx context.Context, n *node) error {
		conn := n.dialGRPC(n.EtcdAddr, loadHost)
		defer conn.Close()
		return inParallel(keys, fillers(mib), func(i int) error { return etcdPut(ctx, conn, key(i), largeValue) })
	}
}

// etcdGetUnread also checks that the stalled client does not starve one that reads a large value.
func etcdGetUnread(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	for i := range 1000 {
		sendUnread(ctx, conn, etcdpb.KV_Range_FullMethodName, false, &etcdpb.RangeRequest{Key: []byte(key(i % hotKeys))})
	}
	n.awaitSteadyMemory()
	return etcdGet(ctx, n.dialGRPC(n.EtcdAddr, loadHost), key(0))
}

func etcdGetBurst(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	return burst(1000, func(i int) error { return etcdGet(ctx, conn, key(i%hotKeys)) })
}

// etcdList reads all keys, in pages of at most limit keys.
func etcdList(ctx context.Context, conn *etcdclient.Conn, limit int64, want int) error {
	got := 0
	for more := true; more; {
		resp, err := conn.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte(key(got)), RangeEnd: []byte("big0"), Limit: limit})
		if err != nil {
			return err
		}
		got += len(resp.Kvs)
		more = resp.More
	}
	return wantCount("keys", got, want, nil)
}

// etcdRange lists 300 MiB in one response, which the node may reject with the advice to page, and then in pages.
func etcdRange(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	if err := etcdList(ctx, conn, 0, etcdListKeys); err != nil && !strings.Contains(err.Error(), "in pages") {
		return err
	}
	return etcdList(ctx, conn, 10, etcdListKeys)
}

// etcdRangeBurst runs lists that fit one at a time, but not together.
func etcdRangeBurst(ctx context.Context, n *node) error {
	return burst(50, func(int) error {
		conn := n.dialGRPC(n.EtcdAddr, loadHost)
		return retry(ctx, func() error { return etcdList(ctx, conn, 10, hotKeys) })
	})
}

// etcdTxnWriteReads sends transactions that write and have the largest results, from several hosts. The node may reject them or
// lose their responses, but has to answer some.
func etcdTxnWriteReads(ctx context.Context, n *node) error {
	txn := &etcdpb.TxnRequest{}
	for i := range txnValues {
		get := &etcdpb.RangeRequest{Key: []byte(key(i))}
		txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestRange{RequestRange: get}})
	}
	put := &etcdpb.PutRequest{Key: []byte("written")}
	txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})

	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	var served atomic.Int64
	err := burst(1000, func(i int) error {
		resp, err := n.dialGRPC(n.EtcdAddr, fmt.Sprint("127.0.0.", 10+i%8)).KV.Txn(ctx, txn)
		if code := status.Code(err); isOverloaded(err) || code == codes.Unavailable || code == codes.DeadlineExceeded {
			return nil
		}
		served.Add(1)
		return wantCount("responses", len(resp.GetResponses()), len(txn.Success), err)
	})
	n.t.Logf("%d requests were served", served.Load())
	if served.Load() == 0 {
		return errors.New("no request was served")
	}
	return err
}

func etcdPutBurst(ctx context.Context, n *node) error {
	return burst(500, func(i int) error {
		conn := n.dialGRPC(n.EtcdAddr, loadHost)
		return retry(ctx, func() error { return etcdPut(ctx, conn, key(i), largeValue) })
	})
}

func etcdWatchersUnread(ctx context.Context, n *node) error {
	for range 300 {
		sendUnread(ctx, n.dialGRPC(n.EtcdAddr, loadHost), etcdpb.Watch_Watch_FullMethodName, true, etcdWatchRequest("hot"))
	}
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	return writeEvents(ctx, func() error { return etcdPut(ctx, conn, "hot", largeValue) })
}

// etcdWatcherBehind watches 600 keys on one stream, and reads their events only after each has received a large value.
func etcdWatcherBehind(ctx context.Context, n *node) error {
	const keys = 600
	stream, err := n.dialGRPC(n.EtcdAddr, loadHost).Watch.Watch(ctx)
	if err != nil {
		return err
	}
	for i := range keys {
		if err := stream.Send(etcdWatchRequest(key(i))); err != nil {
			return err
		}
		if _, err := stream.Recv(); err != nil {
			return err
		}
	}

	if err := fillEtcd(keys)(ctx, n); err != nil {
		return err
	}

	notified := make(map[int64]bool)
	for range keys {
		resp, err := stream.Recv()
		if err := wantCount("events", len(resp.GetEvents()), 1, err); err != nil {
			return err
		}
		notified[resp.WatchId] = true
	}
	return wantCount("watches with an event", len(notified), keys, nil)
}

// etcdSmallBurst sends 40,000 concurrent puts that are too small to be charged individually.
func etcdSmallBurst(ctx context.Context, n *node) error {
	return burst(4, func(int) error {
		conn := n.dialGRPC(n.EtcdAddr, loadHost)
		return burst(10_000, func(i int) error {
			return retry(ctx, func() error { return etcdPut(ctx, conn, key(i), largeValue[:3000]) })
		})
	})
}

// etcdWatches starts 50,000 watches, and never cancels them. The node may reject some, but has to accept 10 per MiB of its memory.
func etcdWatches(ctx context.Context, n *node) error {
	var accepted atomic.Int64
	err := burst(50, func(k int) error {
		stream, err := n.dialGRPC(n.EtcdAddr, loadHost).Watch.Watch(ctx)
		if err != nil {
			return err
		}
		for i := range 1000 {
			if err := stream.Send(etcdWatchRequest(fmt.Sprint("w/", k, "/", i))); err != nil {
				return err
			}
			if resp, err := stream.Recv(); err != nil || resp.Canceled {
				return err
			}
			accepted.Add(1)
		}
		return nil
	})

	n.t.Logf("%d watches were accepted", accepted.Load())
	if want := 10 * n.limitMiB; err == nil && accepted.Load() < want {
		return fmt.Errorf("%d watches were accepted, want at least %d", accepted.Load(), want)
	}
	return err
}

func openEtcd(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	err := etcdGet(ctx, conn, "probe")
	if err != nil {
		conn.Close()
	}
	return err
}
