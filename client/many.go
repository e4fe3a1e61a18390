package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/limits"
)

// maxParallelGets limits the concurrent gets of one GetMany.
const maxParallelGets = 256

// GetManyResult is the result of GetMany.
type GetManyResult struct {
	KVs map[string]KeyValue // missing keys are omitted
	// Revision is the revision at which all keys were read. It is 0 with Stale, because each key has its own.
	Revision uint64
	// Staleness is an upper bound on the age of the result. It is 0 without Stale.
	Staleness time.Duration
}

// GetMany reads up to 10,000 keys, on any shards, from one linearizable snapshot. With Snapshot, the snapshot may
// slightly predate the call. With Stale, each key is read independently. Missing keys are not an error. It returns the
// same errors as Get, except ErrNotFound.
func (c *Client) GetMany(ctx context.Context, keys []string, opts ...GetOption) (GetManyResult, error) {
	var o getOptions
	for _, opt := range opts {
		opt.applyGet(&o)
	}

	era := c.cluster.Era()
	res, err := c.getMany(ctx, keys, o)
	if err == nil && c.cluster.Era() != era { // the responses may come from both clusters
		err = ErrClusterReplaced
	}
	if err != nil {
		return GetManyResult{}, &Error{Op: "get many", Err: c.clusterWideError(ctx, span{}, err)}
	}
	return res, nil
}

func (c *Client) getMany(ctx context.Context, keys []string, o getOptions) (res GetManyResult, err error) {
	if err := cmp.Or(o.check(), c.checkRevision(o.AtRevision)); err != nil {
		return res, err
	}
	if len(keys) > limits.MaxGetManyKeys {
		return res, &explainedError{Kind: ErrMessageTooLarge, Message: fmt.Sprintf("%d keys, the limit is %d", len(keys), limits.MaxGetManyKeys)}
	}
	for _, key := range keys {
		if err := checkKeyValue(key, nil /* value */); err != nil {
			return res, &Error{Op: "get", Key: key, Err: err}
		}
	}
	if c.cluster.Closing() {
		return res, ErrClosed
	}

	keys = slices.Clone(keys)
	slices.Sort(keys)
	keys = slices.Compact(keys)

	if o.Stale || o.AtRevision != 0 || len(keys) == 0 {
		o.PreferReplica = o.AtRevision != 0
		return c.getParallel(ctx, keys, o)
	}
	err = c.retryIfSlotsMoved(ctx, func(*cluster.Retry) (err error) {
		res, err = c.getAtOneRevision(ctx, keys, o)
		return err
	})
	return res, err
}

// getAtOneRevision reads the keys at a single point in time. It first tries a validated read (batchedread.go), which
// usually takes one round trip. If writers keep invalidating that, slots have moved, or its revision is compacted, it
// falls back to reading and confirming in separate steps (snapshotread.go), which handles all three.
func (c *Client) getAtOneRevision(ctx context.Context, keys []string, o getOptions) (res GetManyResult, err error) {
	r := c.cluster.NewRetry(ctx)
	t, err := c.cluster.WaitForTable(ctx, r.TimeLeft())
	if err != nil {
		return res, err
	}
	set, err := newKeyReadSet(t, slices.Values(keys))
	if err != nil {
		return res, err
	}

	began := time.Now()
	contended := false
	batched := !o.snapshot && c.cluster.BatchesReads()
	if batched {
		res, err = c.getBatched(ctx, r.Deadline, &set)
		contended = errors.Is(err, errContended)
		needsFallback := contended || cluster.NeedsUnbatchedRead(err) || errors.Is(err, ErrCompacted)
		if !needsFallback {
			return res, err
		}
	}

	// A latch may be too short for many keys or large values. So where it can, an attempt only closes the revision, and the keys
	// are fetched after the confirmation.
	for {
		var fetched bool
		err = c.readAtOneRevision(ctx, r.Deadline, multiShardRead{
			readAt: func(rev uint64, _ *readSet) (err error) {
				o.AtRevision = rev
				if batched {
					err = c.closeRevision(ctx, r, keys, rev)
				}
				fetched = !batched || cluster.NeedsUnbatchedRead(err)
				if fetched {
					res, err = c.getParallel(ctx, keys, o)
				}
				return err
			},
			endRead:     func() {},
			readSet:     set,
			skipConfirm: o.snapshot,
			contended:   contended,
			began:       began,
		})
		if err != nil || fetched {
			return res, err
		}

		res, err = c.getParallel(ctx, keys, o)
		if !errors.Is(err, ErrCompacted) {
			return res, err
		}
		if err := backOffAfterError(ctx, r, err); err != nil {
			return res, err
		}
	}
}

// closeRevision makes the shards promise not to write the keys at or below rev. It does not follow moved slots.
func (c *Client) closeRevision(ctx context.Context, r *cluster.Retry, keys []string, rev uint64) error {
	sets, err := c.readSetsOf(ctx, r, slices.Values(keys), nil /* ranges */)
	if err != nil {
		return err
	}
	return c.cluster.ReadShards(ctx, r.Deadline, checkOnlyReads(sets, rev, nil /* since */))
}

// getBatched is getAtOneRevision with batched reads. The keys of each shard must be sorted.
func (c *Client) getBatched(ctx context.Context, deadline time.Time, set *readSet) (GetManyResult, error) {
	reads := set.shardReads()
	var rev uint64
	var err error
	if len(reads) == 1 {
		rev, err = c.readOneShard(ctx, deadline, reads[0])
	} else {
		rev, err = c.readValidated(ctx, deadline, reads, noneChanged)
	}
	if err != nil {
		return GetManyResult{}, err
	}

	return c.completeReads(ctx, reads, getOptions{ReadOptions: cluster.ReadOptions{AtRevision: rev}})
}

// completeReads returns the keys of batched reads. Large values can truncate a result, so it fetches the remaining keys individually.
func (c *Client) completeReads(ctx context.Context, reads []*cluster.ShardRead, o getOptions) (GetManyResult, error) {
	var unread []string
	for _, read := range reads {
		if !read.Result.More {
			continue
		}
		kvs := read.Result.Kvs
		for _, key := range read.Request.Keys {
			if len(kvs) == 0 || string(key) > string(kvs[len(kvs)-1].Key) {
				unread = append(unread, string(key))
			}
		}
	}
	res, err := c.getParallel(ctx, unread, o)
	if err != nil {
		return res, err
	}

	for _, read := range reads {
		for _, encoded := range read.Result.Kvs {
			if err := res.add(newKeyValue(encoded, ""), &o); err != nil {
				return res, err
			}
		}
	}
	return res, nil
}

// GetEach reads any number of keys concurrently, and omits the missing ones. Each read is linearizable, or else at a nonzero revision,
// but together they are no snapshot, which saves its validation. A key has its value only if needsValue holds.
func (in Internal) GetEach(ctx context.Context, keys []string, revision uint64, needsValue func(key string) bool) (map[string]KeyValue, error) {
	for _, key := range keys {
		if err := checkKeyValue(key, nil /* value */); err != nil {
			return nil, &Error{Op: "get", Key: key, Err: err}
		}
	}

	o := getOptions{ReadOptions: cluster.ReadOptions{AtRevision: revision}, needsValue: needsValue}
	res, err := in.client.getEach(ctx, slices.Compact(slices.Sorted(slices.Values(keys))), o)
	if err != nil {
		return nil, &Error{Op: "get many", Err: err}
	}
	return res.KVs, nil
}

func (c *Client) getEach(ctx context.Context, sortedKeys []string, o getOptions) (res GetManyResult, err error) {
	// Even an otherwise idle client batches many keys, whose separate gets would take several rounds.
	if c.cfg.Unary || (len(sortedKeys) <= 1 && !c.cluster.BatchesReads()) {
		return c.getParallel(ctx, sortedKeys, o)
	}
	deadline := c.cluster.Deadline(ctx)
	table, err := c.cluster.WaitForTable(ctx, time.Until(deadline))
	if err != nil {
		return res, err
	}

	var reads []*cluster.ShardRead
	for _, keysOnly := range []bool{false, true} {
		keys := slices.DeleteFunc(slices.Clone(sortedKeys), func(key string) bool { return o.needsValue(key) == keysOnly })
		set, err := newKeyReadSet(table, slices.Values(keys))
		if err != nil {
			return res, err
		}
		for _, read := range set.shardReads() {
			read.Request.Revision = o.AtRevision
			read.Request.KeysOnly = keysOnly
			reads = append(reads, read)
		}
	}

	err = c.cluster.ReadShards(ctx, deadline, reads)
	switch {
	case cluster.NeedsUnbatchedRead(err):
		return c.getParallel(ctx, sortedKeys, o)
	case err != nil:
		return res, err
	}
	return c.completeReads(ctx, reads, o)
}

// add adds a key. It drops a value that the caller does not need or cannot afford, so that the result does not accumulate them.
func (r *GetManyResult) add(kv KeyValue, o *getOptions) error {
	if o.needsValue != nil && !o.needsValue(kv.Key) {
		kv.Value = nil
	}
	if o.charge != nil {
		if err := o.charge(new(kv)); err != nil {
			return err
		}
	}
	r.KVs[kv.Key] = kv
	return nil
}

// getParallel reads each key with a separate get, up to maxParallelGets at a time.
func (c *Client) getParallel(ctx context.Context, keys []string, o getOptions) (GetManyResult, error) {
	res := GetManyResult{KVs: make(map[string]KeyValue, len(keys)), Revision: o.AtRevision}
	var mu sync.Mutex // guards res

	// failed is canceled only by the first error, so that a canceled ctx surfaces as the error of a get.
	gets, failed := errgroup.WithContext(context.WithoutCancel(ctx))
	gets.SetLimit(maxParallelGets)
	for _, key := range keys {
		if failed.Err() != nil {
			break
		}
		gets.Go(func() error {
			got, err := c.get(ctx, key, &o.ReadOptions)
			if err != nil {
				return &Error{Op: "get", Key: key, Err: err}
			}

			mu.Lock()
			defer mu.Unlock()
			res.Staleness = max(res.Staleness, got.Staleness)
			if !got.Found {
				return nil
			}
			return res.add(got.KV, &o)
		})
	}

	err := gets.Wait()
	return res, err
}
