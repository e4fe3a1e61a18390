//go:build memory && linux

package memory

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	historyVersions = 2000
	rangeKeys       = 100_000
)

var nativeCases = []loadCase{
	{name: "native-batch-unread", short: true, fill: fillNative(hotKeys, mib), load: nativeBatchUnread, probe: probeNative},
	{name: "native-small-unread", fill: fillNative(1, 4000), load: nativeSmallUnread, probe: probeNative},
	{name: "native-txn-burst", fill: fillNative(hotKeys, mib), load: nativeTxnBurst, probe: probeNative},
	{name: "native-get-unread", fill: fillNative(hotKeys, mib), load: nativeGetUnread, probe: probeNative},
	{name: "native-get-burst", short: true, fill: fillNative(hotKeys, mib), load: nativeGetBurst, probe: probeNative},
	{name: "native-clients-get", fill: fillNative(hotKeys, mib), load: nativeClientsGet(100, 20), probe: probeNative},
	{name: "native-oneclient-get", fill: fillNative(hotKeys, mib), load: nativeClientsGet(1, 1000), probe: probeNative},
	{name: "native-clients-put", load: nativeClientsPut, probe: probeNative},
	{name: "native-range-unread", fill: fillNative(6000, 1000), load: nativeRangeUnread, probe: probeNativeRange},
	{name: "native-count", fill: fillNative(60_000, 10), load: nativeCount, probe: probeNative},
	{name: "native-watchers", load: nativeWatchers, probe: probeNative},
	{name: "native-watchers-unread", load: nativeWatchersUnread, probe: probeNative},
	{name: "native-watches", load: nativeWatches, probe: probeNative},
	{name: "native-history", fill: fillHistory, load: nativeHistory, probe: probeNative},
	{name: "native-range", fill: fillNative(rangeKeys, 6000), load: nativeRange, probe: probeNative},
	{name: "native-idle", load: idleConnections(openNative), probe: probeNative},
}

func (n *node) newClient(host string) *client.Client {
	c, err := client.New(client.Config{Endpoints: []string{n.ClientAddr}, Dial: dialFrom(host), Timeout: time.Minute})
	if err != nil {
		panic(err) // the configuration is valid
	}
	n.keepOpen(c)
	return c
}

// withClients connects count clients, and then runs f with all of them concurrently.
func (n *node) withClients(ctx context.Context, count int, f func(c *client.Client, i int) error) error {
	clients := make([]*client.Client, count)
	err := inParallel(count, 8, func(i int) error {
		clients[i] = n.newClient(loadHost)
		_, err := clients[i].GetWithInfo(ctx, "missing")
		return err
	})
	if err != nil {
		return err
	}
	return burst(count, func(i int) error { return f(clients[i], i) })
}

func put(ctx context.Context, c *client.Client, key string, value []byte) error {
	_, err := c.Put(ctx, key, value)
	return err
}

func readRange(ctx context.Context, c *client.Client, keys int) error {
	got := 0
	for _, err := range c.Range(ctx, client.From(key(0)), client.To(key(keys)), client.Snapshot()) {
		if err != nil {
			return err
		}
		got++
	}
	return wantCount("keys", got, keys, nil)
}

// awaitEvents reads count events of the key "hot".
func awaitEvents(ctx context.Context, c *client.Client, from uint64, count int) error {
	for update, err := range c.Watch(ctx, client.Key("hot"), client.FromRevision(from)) {
		count -= len(update.Events)
		if err != nil || count <= 0 {
			return err
		}
	}
	return ctx.Err()
}

func probeNative(n *node, host string) func(context.Context) error {
	c := n.newClient(host)
	return func(ctx context.Context) error { return put(ctx, c, "big/probe"+host, nil) }
}

func probeNativeRange(n *node, host string) func(context.Context) error {
	c := n.newClient(host)
	return func(ctx context.Context) error { return readRange(ctx, c, 1000) }
}

func fillNative(keys, size int) step {
	return func(ctx context.Context, n *node) error {
		c := n.newClient(loadHost)
		defer c.Close()
		return inParallel(keys, fillers(size), func(i int) error { return put(ctx, c, key(i), largeValue[:size]) })
	}
}

func getOp(i int) *kvdpb.GetOp { return &kvdpb.GetOp{Key: []byte(key(i % hotKeys))} }

func nativeBatchUnread(ctx context.Context, n *node) error {
	var requests []any
	for id := range uint64(384) {
		requests = append(requests, &kvdpb.BatchRequest{Id: id + 1, Gets: slices.Repeat([]*kvdpb.GetOp{getOp(0)}, 5)})
	}
	sendUnread(ctx, n.dialGRPC(n.ClientAddr, loadHost), kvdpb.KV_Batch_FullMethodName, true, requests...)
	return nil
}

// nativeSmallUnread requests 2 GB in responses that are too small to be charged individually.
func nativeSmallUnread(ctx context.Context, n *node) error {
	var requests []any
	for id := range uint64(500) {
		requests = append(requests, &kvdpb.BatchRequest{Id: id + 1, Gets: []*kvdpb.GetOp{getOp(0)}})
	}
	conn := n.dialGRPC(n.ClientAddr, loadHost)
	return burst(1000, func(int) error {
		sendUnread(ctx, conn, kvdpb.KV_Batch_FullMethodName, true, requests...)
		return nil
	})
}

// nativeTxnBurst runs cross-shard transactions that return 7 MiB each.
func nativeTxnBurst(ctx context.Context, n *node) error {
	const values = 7
	return n.withClients(ctx, 150, func(c *client.Client, i int) error {
		ops := []client.Op{client.OpPut(fmt.Sprint("txn/", i), nil)}
		for k := range values {
			ops = append(ops, client.OpGet(key(k)))
		}
		res, err := c.Txn(ctx, client.Txn{Then: ops})
		if err != nil {
			return err
		}
		bytes := 0
		for _, r := range res.Results {
			if r.KV != nil {
				bytes += len(r.KV.Value)
			}
		}
		return wantCount("bytes", bytes, values*mib, nil)
	})
}

func nativeGetUnread(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.ClientAddr, loadHost)
	for i := range 1000 {
		sendUnread(ctx, conn, kvdpb.KV_Get_FullMethodName, false, &kvdpb.GetRequest{Op: getOp(i)})
	}
	return nil
}

func nativeGetBurst(ctx context.Context, n *node) error {
	kv := kvdpb.NewKVClient(n.dialGRPC(n.ClientAddr, loadHost))
	return burst(1000, func(i int) error {
		return retry(ctx, func() error {
			resp, err := kv.Get(ctx, &kvdpb.GetRequest{Op: getOp(i)})
			return wantCount("MiB", proto.Size(resp)/mib, 1, err)
		})
	})
}

func nativeClientsGet(clients, getsPerClient int) step {
	return func(ctx context.Context, n *node) error {
		return n.withClients(ctx, clients, func(c *client.Client, _ int) error {
			return burst(getsPerClient, func(i int) error {
				res, err := c.GetWithInfo(ctx, key(i%hotKeys))
				return wantCount("bytes", len(res.KV.Value), mib, err)
			})
		})
	}
}

func nativeClientsPut(ctx context.Context, n *node) error {
	return n.withClients(ctx, 500, func(c *client.Client, i int) error { return put(ctx, c, key(i), largeValue) })
}

func nativeRangeUnread(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.ClientAddr, loadHost)
	for i := range uint32(200) {
		sendUnread(ctx, conn, kvdpb.KV_Range_FullMethodName, false, &kvdpb.RangeRequest{Header: &kvdpb.Header{Shard: 1 + i%shards}})
	}
	return notify.Pause(ctx, 5*time.Second)
}

// nativeCount counts the keys of all shards on 100 goroutines, while 20 others write them.
func nativeCount(ctx context.Context, n *node) error {
	const readers, writers = 100, 20
	reader, writer := n.newClient(loadHost), n.newClient(otherHost)
	end := time.Now().Add(10 * time.Second)
	return burst(readers+writers, func(i int) (err error) {
		for err == nil && time.Now().Before(end) {
			if i < writers {
				time.Sleep(10 * time.Millisecond)
				err = put(ctx, writer, key(i*977), nil)
			} else {
				_, err = reader.Count(ctx, client.Prefix("big/"))
			}
		}
		return err
	})
}

func nativeWatchers(ctx context.Context, n *node) error {
	first, err := n.newClient(loadHost).Put(ctx, "hot", nil)
	if err != nil {
		return err
	}
	return n.withClients(ctx, 1+500, func(c *client.Client, i int) error {
		if i == 0 {
			return writeEvents(ctx, func() error { return put(ctx, c, "hot", largeValue) })
		}
		return awaitEvents(ctx, c, first.Revision+1, eventsPerWatcher/2)
	})
}

func nativeWatchersUnread(ctx context.Context, n *node) error {
	var requests []any
	for shard := range uint32(shards) {
		create := &kvdpb.WatchCreate{Watch: 1, Start: []byte("hot"), End: []byte("hot0")}
		requests = append(requests, &kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: shard + 1}, Request: &kvdpb.WatchRequest_Create{Create: create}})
	}
	conn, writer := n.dialGRPC(n.ClientAddr, loadHost), n.newClient(loadHost)
	// With the minimum memory, the watchers use up their host's share of streams. So the writer opens its stream first.
	if err := put(ctx, writer, "hot", nil); err != nil {
		return err
	}
	for range 1000 {
		sendUnread(ctx, conn, kvdpb.KV_Watch_FullMethodName, true, requests...)
	}
	return writeEvents(ctx, func() error { return put(ctx, writer, "hot", largeValue) })
}

// nativeWatches starts 100,000 watches of different keys, and never cancels them. The node may reject some.
func nativeWatches(ctx context.Context, n *node) error {
	var watches sync.WaitGroup
	n.t.Cleanup(watches.Wait)
	clients := []*client.Client{n.newClient(loadHost), n.newClient(loadHost)}
	for i := range 100_000 {
		watches.Go(func() {
			for range clients[i%len(clients)].Watch(ctx, client.Key(fmt.Sprint("w/", i))) {
			}
		})
	}
	return notify.Pause(ctx, 10*time.Second)
}

// fillHistory writes 586 MiB to one key.
func fillHistory(ctx context.Context, n *node) error {
	const size = 300 << 10
	c := n.newClient(loadHost)
	defer c.Close()
	return inParallel(historyVersions, fillers(size), func(int) error { return put(ctx, c, "hot", largeValue[:size]) })
}

// nativeHistory reads all versions of a key, as its history and with a watch.
func nativeHistory(ctx context.Context, n *node) error {
	c := n.newClient(loadHost)
	versions, oldest := 0, uint64(0)
	for version, err := range c.History(ctx, "hot") {
		if err != nil {
			return err
		}
		versions++
		oldest = version.ModRevision
	}
	return wantCount("versions", versions, historyVersions, awaitEvents(ctx, c, oldest, versions))
}

func nativeRange(ctx context.Context, n *node) error {
	return readRange(ctx, n.newClient(loadHost), rangeKeys)
}

func openNative(ctx context.Context, n *node) error {
	conn := n.dialGRPC(n.ClientAddr, loadHost)
	_, err := kvdpb.NewClusterClient(conn).GetMap(ctx, &kvdpb.GetMapRequest{})
	if err != nil {
		conn.Close()
	}
	return err
}
