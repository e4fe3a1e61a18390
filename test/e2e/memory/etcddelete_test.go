//go:build memory && linux

package memory

import (
	"context"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// directory is a range of etcd keys of 80 bytes each.
type directory struct {
	name             string
	keys, valueBytes int
	tooLarge         bool
}

// directoriesByLimit has ranges that are close to the largest that a node deletes, by its memory in MiB. The first is watched.
var directoriesByLimit = map[int64][]directory{
	256:  {{"a", 65_000, 3000, false}, {"b", 14_000, 1950, false}, {"c", 20_000, 1950, true}},
	512:  {{"a", 100_000, 250, false}, {"b", 28_000, 1950, false}, {"c", 30_000, 1950, true}},
	2048: {{"a", 100_000, 1950, false}, {"b", 100_000, 3000, false}},
}

func (d directory) bounds() (start, end []byte) { return []byte(d.name + "/"), []byte(d.name + "0") }

func fillEtcdDirectories(ctx context.Context, n *node) error {
	const keysPerTxn = 125
	conn := n.dialGRPC(n.EtcdAddr, loadHost)
	defer conn.Close()

	for _, d := range directoriesByLimit[n.limitMiB] {
		err := inParallel(d.keys/keysPerTxn, fillers(keysPerTxn*d.valueBytes), func(batch int) error {
			txn := new(etcdpb.TxnRequest)
			for i := range keysPerTxn {
				put := &etcdpb.PutRequest{Key: fmt.Appendf(nil, "%s/%078d", d.name, batch*keysPerTxn+i), Value: largeValue[:d.valueBytes]}
				txn.Success = append(txn.Success, &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: put}})
			}
			_, err := conn.KV.Txn(ctx, txn)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// etcdLargeDeletes deletes all directories concurrently, while clients watch the first one.
func etcdLargeDeletes(ctx context.Context, n *node) error {
	const watchers = 8
	directories := directoriesByLimit[n.limitMiB]
	group, ctx := errgroup.WithContext(ctx)
	for i := range watchers {
		create := &etcdpb.WatchCreateRequest{PrevKv: i < 2, Fragment: i%2 == 0}
		create.Key, create.RangeEnd = directories[0].bounds()
		stream, err := n.dialGRPC(n.EtcdAddr, loadHost).Watch.Watch(ctx)
		if err != nil {
			return err
		}
		if err := stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			return err
		}
		if _, err := stream.Recv(); err != nil {
			return err
		}
		group.Go(func() error { return receiveRevision(stream, directories[0].keys) })
	}

	for _, d := range directories {
		group.Go(func() error { return retry(ctx, func() error { return deleteDirectory(ctx, n, d) }) })
	}
	return group.Wait()
}

func deleteDirectory(ctx context.Context, n *node, d directory) error {
	began := time.Now()
	start, end := d.bounds()
	resp, err := n.dialGRPC(n.EtcdAddr, loadHost).KV.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: start, RangeEnd: end})
	n.t.Logf("the delete of %+v took %v", d, time.Since(began))

	if !d.tooLarge {
		return wantCount("deleted keys", int(resp.GetDeleted()), d.keys, err)
	}
	if got := fmt.Sprint(err); !strings.Contains(got, "request is too large") {
		return fmt.Errorf("the delete of %+v returned %s, want a rejection", d, got)
	}
	return nil
}

// receiveRevision receives one response, with all its fragments.
func receiveRevision(stream etcdpb.Watch_WatchClient, wantEvents int) error {
	events := 0
	for {
		resp, err := stream.Recv()
		events += len(resp.GetEvents())
		if !resp.GetFragment() {
			return wantCount("events", events, wantEvents, err)
		}
	}
}
