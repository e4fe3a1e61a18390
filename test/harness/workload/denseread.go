package workload

import (
	"context"
	"iter"
	"math/rand/v2"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// denseRead is what a read saw of some keys.
type denseRead struct {
	keys  []string
	found map[string]uint64 // mod revisions, or 0 for absent keys; nil if the keys were only counted
	count int
}

// denseVersionID identifies a version of a key.
type denseVersionID struct {
	key         string
	modRevision uint64
}

// observe records the value that a read has returned, and returns its mod revision. kv is zero for an absent key.
func (d *Dense) observe(kv client.KeyValue) uint64 {
	if kv.ModRevision == 0 {
		return 0
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	id := denseVersionID{kv.Key, kv.ModRevision}
	if earlier, ok := d.values[id]; ok && earlier != string(kv.Value) {
		d.failf("reads of %+v returned both %q and %q", id, earlier, kv.Value)
	}
	d.values[id] = string(kv.Value)
	return kv.ModRevision
}

// denseRange is a range, and the keys that it selects in the order of its results.
type denseRange struct {
	options []client.RangeOption
	keys    []string
	limit   int
}

func (d *Dense) drawRange(rng *rand.Rand) denseRange {
	prefix := drawFrom(rng, densePrefix, densePrefix, "d/k0", "d/k1", "d/{a}/", "d/{")
	r := denseRange{options: []client.RangeOption{client.Prefix(prefix)}, keys: d.keysWithPrefix(prefix)}
	if rng.IntN(4) == 0 {
		r.keys = r.keys[rng.IntN(len(r.keys)):]
		r.options = append(r.options, client.From(r.keys[0]))
	}
	if rng.IntN(2) == 0 {
		slices.Reverse(r.keys)
		r.options = append(r.options, client.Reverse())
	}
	if rng.IntN(3) > 0 {
		r.limit = 1 + rng.IntN(5)
		r.options = append(r.options, client.Limit(r.limit))
	}
	return r
}

// rangeRead returns what a range has seen. If it reached its limit, it knows nothing about the later keys.
func (d *Dense) rangeRead(r denseRange, kvs []client.KeyValue) denseRead {
	read := denseRead{keys: r.keys, found: make(map[string]uint64)}
	last := -1
	for _, kv := range kvs {
		i := slices.Index(r.keys, kv.Key)
		if i <= last {
			d.failf("a range of %q returned %q out of order", r.keys, kv.Key)
		}
		last = i
		read.found[kv.Key] = d.observe(kv)
	}

	if r.limit > 0 && len(kvs) > r.limit {
		d.failf("a range of %q with a limit of %d returned %d keys", r.keys, r.limit, len(kvs))
	}
	if r.limit > 0 && len(kvs) >= r.limit {
		read.keys = r.keys[:last+1]
	}
	return read
}

func collectKeys(seq iter.Seq2[client.KeyValue, error]) (kvs []client.KeyValue, err error) {
	for kv, err := range seq {
		if err != nil {
			return nil, err
		}
		kvs = append(kvs, kv)
	}
	return kvs, nil
}

// read makes a random read.
func (d *Dense) read(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	switch kind := rng.IntN(12); {
	case kind < 1:
		return d.get(ctx, o, drawFrom(rng, d.keys...))
	case kind < 2:
		return d.count(ctx, o, drawFrom(rng, densePrefix, "d/k0", "d/{a}/"))
	case kind < 4:
		return d.transact(ctx, o, rng, false /* writes */)
	case kind < 7:
		o.stale = kind == 4
		o.snapshot = !o.stale && rng.IntN(8) == 0
		return d.getMany(ctx, o, d.drawKeys(rng, 2+rng.IntN(4)))
	case kind < 9:
		o.stale = kind == 7
		o.snapshot = !o.stale && rng.IntN(4) == 0
		return d.rangeWithInfo(ctx, o, d.drawRange(rng))
	}

	// Without Info, the client need not learn a revision, and takes a different path.
	o.name = "range"
	r := d.drawRange(rng)
	kvs, err := collectKeys(history.RangeOf(ctx, o.client, r.options...))
	o.reads = []denseRead{d.rangeRead(r, kvs)}
	return err
}

func (d *Dense) get(ctx context.Context, o *denseOp, key string) error {
	o.name = "get"
	res, err := o.client.GetWithInfo(ctx, key)
	o.reads = []denseRead{{keys: []string{key}, found: map[string]uint64{key: d.observe(res.KV)}}}
	return err
}

func (d *Dense) count(ctx context.Context, o *denseOp, prefix string) error {
	o.name = "count"
	res, err := o.client.Count(ctx, client.Prefix(prefix))
	o.revision = res.Revision
	o.reads = []denseRead{{keys: d.keysWithPrefix(prefix), count: int(res.Count)}}
	return err
}

func (d *Dense) getMany(ctx context.Context, o *denseOp, keys []string) error {
	o.name = "get many"
	var opts []client.GetOption
	if o.stale {
		opts = append(opts, client.Stale())
	}
	if o.snapshot {
		opts = append(opts, client.Snapshot())
	}

	res, err := o.client.GetMany(ctx, keys, opts...)
	read := denseRead{keys: keys, found: make(map[string]uint64)}
	for key, kv := range res.KVs {
		read.found[key] = d.observe(kv)
	}
	o.revision, o.staleness, o.reads = res.Revision, res.Staleness, []denseRead{read}
	return err
}

func (d *Dense) rangeWithInfo(ctx context.Context, o *denseOp, r denseRange) error {
	o.name = "range with info"
	var info client.RangeInfo
	r.options = append(r.options, client.Info(&info))
	if o.stale {
		r.options = append(r.options, client.Stale())
	}
	if o.snapshot {
		r.options = append(r.options, client.Snapshot())
	}

	kvs, err := collectKeys(history.RangeOf(ctx, o.client, r.options...))
	o.revision, o.staleness, o.reads = info.Revision, info.Staleness, []denseRead{d.rangeRead(r, kvs)}
	return err
}
