package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

const (
	// keysPerNode keeps the data of a node, and the rate of conflicts between transactions, the same at each size.
	keysPerNode = 5000
	// A range reads one of the prefixes, which have rangeKeys keys each.
	prefixesPerNode = 50
	rangeKeys       = 10
	// scaleWarmUp is how long a load runs before it is measured.
	scaleWarmUp = time.Second
	// drainTimeout is how long the last requests may take after a measurement. Then they count as errors.
	drainTimeout = 10 * time.Second
	// failurePause slows down a caller whose requests fail.
	failurePause = 10 * time.Millisecond
)

// clientKind says which clients the callers of a row use.
type clientKind int

const (
	// batchedClients are one client per node. A client batches per shard, so batches shrink as the cluster grows.
	batchedClients clientKind = iota
	// sharedClient is one client for all callers, whose batches keep their size.
	sharedClient
	// unaryClients are one client per node, with an RPC per request.
	unaryClients
)

// scaleRow is a closed-loop load that grows in proportion to the nodes.
type scaleRow struct {
	name, label    string
	operation      func(*scaleData, context.Context, target) error
	clients        clientKind
	callersPerNode int
	// withEtcd rows are measured on etcd, too. Its client does not batch, and it has no tags.
	withEtcd bool
	// hasAim rows have to grow by wantedScaleOut.
	hasAim bool
}

// scaleRows has the reads first, so that the deferred work of writes does not use their budget.
var scaleRows = []scaleRow{
	{name: "get", label: "get", operation: (*scaleData).get, callersPerNode: 256, hasAim: true},
	{name: "get-shared", label: "get, one client", operation: (*scaleData).get, clients: sharedClient, callersPerNode: 256},
	{name: "get-unary", label: "get, unary", operation: (*scaleData).get, clients: unaryClients, callersPerNode: 128, withEtcd: true},
	{name: "range-tagged", label: "range, tagged", operation: (*scaleData).rangeTagged, callersPerNode: 64, withEtcd: true},
	{name: "range-untagged", label: "range, untagged", operation: (*scaleData).rangeUntagged, callersPerNode: 8},
	{name: "put", label: "put", operation: (*scaleData).put, callersPerNode: 256, hasAim: true},
	{name: "put-shared", label: "put, one client", operation: (*scaleData).put, clients: sharedClient, callersPerNode: 256},
	{name: "put-unary", label: "put, unary", operation: (*scaleData).put, clients: unaryClients, callersPerNode: 128, withEtcd: true},
	{name: "txn", label: "2-shard txn", operation: (*scaleData).txn, callersPerNode: 64, hasAim: true},
	{name: "txn-unary", label: "2-shard txn, unary", operation: (*scaleData).txn, clients: unaryClients, callersPerNode: 64, withEtcd: true},
}

// scaleData has the keys of a cluster.
type scaleData struct {
	keys             []string
	tagged, untagged []string // prefixes
	value            []byte
	// shardOf returns the shard of a key. For etcd it is nil.
	shardOf func(key string) uint32
}

func newScaleData(nodes int) *scaleData {
	d := &scaleData{value: randomValue(valueSize)}
	for i := range nodes * keysPerNode {
		d.keys = append(d.keys, numberedKey(i))
	}
	for i := range nodes * prefixesPerNode {
		d.tagged = append(d.tagged, fmt.Sprintf("list/{%d}/", i))
		d.untagged = append(d.untagged, fmt.Sprintf("list/%d/", i))
	}
	return d
}

// store writes all keys.
func (d *scaleData) store(ctx context.Context, t target) error {
	keys := slices.Clone(d.keys)
	for _, prefix := range slices.Concat(d.tagged, d.untagged) {
		for i := range rangeKeys {
			keys = append(keys, fmt.Sprint(prefix, i))
		}
	}
	return storeKeys(ctx, t, keys, d.value)
}

// storeKeys puts the same value to all keys.
func storeKeys(ctx context.Context, t target, keys []string, value []byte) error {
	loader := t.loader()
	puts, ctx := errgroup.WithContext(ctx)
	puts.SetLimit(loadClients)
	for _, key := range keys {
		puts.Go(func() error { return loader.Put(ctx, key, value) })
	}
	return puts.Wait()
}

func numberedKey(i int) string { return fmt.Sprintf("key/%012d", i) }

func randomValue(size int) []byte {
	value := make([]byte, size)
	for i := range value {
		value[i] = byte(rand.Uint32())
	}
	return value
}

func randomOf(list []string) string { return list[rand.IntN(len(list))] }

func (d *scaleData) put(ctx context.Context, t target) error {
	return t.Put(ctx, randomOf(d.keys), d.value)
}

func (d *scaleData) get(ctx context.Context, t target) error {
	key := randomOf(d.keys)
	found, err := t.Get(ctx, key)
	if err == nil && !found {
		return fmt.Errorf("key %s is missing", key)
	}
	return err
}

// txn puts two keys atomically. With kvd, they are on different shards.
func (d *scaleData) txn(ctx context.Context, t target) error {
	first, second := randomOf(d.keys), randomOf(d.keys)
	for first == second || (d.shardOf != nil && d.shardOf(first) == d.shardOf(second)) {
		second = randomOf(d.keys)
	}
	return t.PutAll(ctx, []string{first, second}, d.value)
}

func (d *scaleData) rangeTagged(ctx context.Context, t target) error {
	return readPrefix(ctx, t, randomOf(d.tagged))
}

func (d *scaleData) rangeUntagged(ctx context.Context, t target) error {
	return readPrefix(ctx, t, randomOf(d.untagged))
}

// rangeReader is a target that can read all keys with a prefix, linearizably.
type rangeReader interface {
	readRange(ctx context.Context, prefix string) (keys int, err error)
}

// readPrefix reads a prefix, and checks that it has rangeKeys keys.
func readPrefix(ctx context.Context, t target, prefix string) error {
	n, err := t.(rangeReader).readRange(ctx, prefix)
	if err == nil && n != rangeKeys {
		return fmt.Errorf("prefix %s has %d keys, want %d", prefix, n, rangeKeys)
	}
	return err
}

func (t kvdTarget) readRange(ctx context.Context, prefix string) (keys int, err error) {
	for _, err := range t.KV.Range(ctx, client.Prefix(prefix)) {
		if err != nil {
			return 0, err
		}
		keys++
	}
	return keys, nil
}

func (t *etcdTarget) readRange(ctx context.Context, prefix string) (keys int, err error) {
	res, err := t.client().Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	return len(res.Kvs), nil
}

// failures counts failed requests. It is safe for concurrent use.
type failures struct {
	mu    sync.Mutex // guards all below
	count int64
	first string
}

func (f *failures) add(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.count == 0 {
		f.first = err.Error()
	}
	f.count++
}

// take returns the number of failures since its last call, and the error of the first one.
func (f *failures) take() (count int64, first string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	count, first = f.count, f.first
	f.count, f.first = 0, ""
	return count, first
}

// closedLoop is a load whose callers send their next request as soon as they have a response. Unlike with bench.Run,
// its progress can be read at any time, so a measurement includes neither the ramp-up nor the drain.
type closedLoop struct {
	succeeded atomic.Int64
	failed    failures

	stopping atomic.Bool
	cancel   context.CancelCauseFunc
	callers  sync.WaitGroup
}

var errNotDrained = errors.New("no response after the end of the measurement")

func startClosedLoop(ctx context.Context, callers int, request func(ctx context.Context, caller int) error) *closedLoop {
	l := new(closedLoop)
	ctx, l.cancel = context.WithCancelCause(ctx)
	for i := range callers {
		l.callers.Go(func() {
			// A context per caller avoids contention on a shared context's lock.
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			for !l.stopping.Load() && ctx.Err() == nil {
				if err := request(ctx, i); err != nil {
					l.failed.add(errors.Join(context.Cause(ctx), err))
					_ = pause(ctx, failurePause) // the loop checks ctx
					continue
				}
				l.succeeded.Add(1)
			}
		})
	}
	return l
}

// stop waits for the requests in flight.
func (l *closedLoop) stop() {
	l.stopping.Store(true)
	timeout := time.AfterFunc(drainTimeout, func() { l.cancel(errNotDrained) })
	l.callers.Wait()
	timeout.Stop()
	l.cancel(nil)
}
