package workload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// denseWrite is the write of one key: a put, a delete or an increment.
type denseWrite struct {
	key     string
	value   string // unique
	deletes bool
	delta   int64 // unique, if it is an increment
	ttl     time.Duration
	lease   uint64
}

func (w denseWrite) options() (opts []client.PutOption) {
	if w.ttl > 0 {
		opts = append(opts, client.WithTTL(w.ttl))
	}
	if w.lease > 0 {
		opts = append(opts, client.WithLease(w.lease))
	}
	return opts
}

func (w denseWrite) op() client.Op {
	if w.deletes {
		return client.OpDelete(w.key)
	}
	return client.OpPut(w.key, []byte(w.value), w.options()...)
}

func (w denseWrite) addTo(tx *client.Tx) error {
	if w.deletes {
		return tx.Delete(w.key)
	}
	return tx.Put(w.key, []byte(w.value), w.options()...)
}

// drawWrite returns a put or a delete. Values are numbers, and so far apart that increments do not reach the next.
func (d *Dense) drawWrite(rng *rand.Rand, key string) denseWrite {
	w := denseWrite{key: key, value: fmt.Sprint(d.lastValue.Add(1) * 1_000_000)}
	switch rng.IntN(8) {
	case 0, 1:
		w.deletes = true
	case 2, 3:
		w.ttl = d.TTL
	case 4:
		w.ttl = denseLongTTL
	}
	return w
}

// write makes a random write, which is fenced if o has a token.
func (d *Dense) write(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	switch kind := rng.IntN(10); {
	case kind < 3:
		return d.putOrDelete(ctx, o, rng)
	case kind < 5:
		return d.increment(ctx, o, rng)
	case kind < 7:
		return d.txn(ctx, o, rng)
	default:
		return d.transact(ctx, o, rng, true /* writes */)
	}
}

func (o *denseOp) putOptions(w denseWrite) []client.PutOption {
	if o.token == 0 {
		return w.options()
	}
	return append(w.options(), client.WithFence(denseLock, o.token))
}

func (d *Dense) putOrDelete(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	w := d.drawWrite(rng, drawFrom(rng, d.keys...))
	o.writes = []denseWrite{w}
	if !w.deletes {
		o.name = "put"
		res, err := o.client.Put(ctx, w.key, []byte(w.value), o.putOptions(w)...)
		o.revision = res.Revision
		return err
	}

	o.name = "delete"
	var opts []client.DeleteOption
	if o.token != 0 {
		opts = append(opts, client.WithFence(denseLock, o.token))
	}
	res, err := o.client.Delete(ctx, w.key, opts...)
	o.revision = res.Revision
	return err
}

func (d *Dense) increment(ctx context.Context, o *denseOp, rng *rand.Rand) (err error) {
	w := denseWrite{key: drawFrom(rng, d.keys...), delta: d.lastValue.Add(1), ttl: drawFrom(rng, 0, d.TTL)}
	o.name, o.writes = "increment", []denseWrite{w}
	o.sum, err = o.client.IncrementWith(ctx, w.key, w.delta, o.putOptions(w)...)
	return err
}

// txn writes several keys, and sometimes reads or deletes a range first.
func (d *Dense) txn(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	o.name = "txn"
	var txn client.Txn
	if o.token != 0 {
		txn.Fences = []client.Fence{{Lock: denseLock, Token: o.token}}
	}

	selection, readsRange := d.drawRange(rng), rng.IntN(4) == 0
	if readsRange {
		txn.Then = append(txn.Then, client.OpRange(selection.options...))
	}

	deleted := "" // a prefix
	if rng.IntN(8) == 0 {
		deleted = drawFrom(rng, "d/k0", "d/{b}/")
		txn.Then = append(txn.Then, client.OpDeleteRange(client.Prefix(deleted)))
		for _, key := range d.keysWithPrefix(deleted) {
			o.writes = append(o.writes, denseWrite{key: key, deletes: true})
		}
	}
	for _, key := range d.drawKeys(rng, 2+rng.IntN(2)) {
		if deleted == "" || !strings.HasPrefix(key, deleted) {
			w := d.drawWrite(rng, key)
			o.writes = append(o.writes, w)
			txn.Then = append(txn.Then, w.op())
		}
	}

	res, err := o.client.Txn(ctx, txn)
	o.revision = res.Revision
	if err == nil && readsRange && res.Results[0].Err == nil {
		o.reads = []denseRead{d.rangeRead(selection, res.Results[0].KVs)}
	}
	return err
}

// PathLatchedSnapshot is the rare path that Dense reports.
const PathLatchedSnapshot = "read-only Transact needed a latch"

// transact reads some keys and a range in a Transact, and may then write.
func (d *Dense) transact(ctx context.Context, o *denseOp, rng *rand.Rand, writes bool) (err error) {
	o.name = "transact"
	keys, selection := d.drawKeys(rng, rng.IntN(4)), d.drawRange(rng)
	rangeAt := 0 // how many keys are read before the range, which is omitted if there are fewer
	if len(keys) > 0 {
		rangeAt = rng.IntN(6)
	}
	declines := !writes && rng.IntN(4) == 0

	const runsWithoutLatch = 3
	runs := 0
	o.revision, err = o.client.Transact(ctx, func(tx *client.Tx) error {
		runs++
		if runs > runsWithoutLatch && !writes && o.token == 0 {
			d.Reached(PathLatchedSnapshot)
		}

		o.reads, o.writes = nil, nil
		if o.token != 0 {
			if err := tx.Fence(denseLock, o.token); err != nil {
				return err
			}
		}

		leases, err := d.readInTx(tx, o, keys, selection, rangeAt)
		switch {
		case err != nil:
			return err
		case declines:
			return errDeclined
		case writes:
			return d.writeInTx(tx, o, rng, keys, leases)
		}
		return nil
	})
	if errors.Is(err, errDeclined) {
		return nil
	}
	return err
}

// readInTx returns the leases of the keys.
func (d *Dense) readInTx(tx *client.Tx, o *denseOp, keys []string, selection denseRange, rangeAt int) (map[string]uint64, error) {
	leases := make(map[string]uint64)
	for i := 0; ; i++ {
		if i == rangeAt {
			kvs, err := collectKeys(tx.Range(selection.options...))
			if err != nil {
				return nil, err
			}
			o.reads = append(o.reads, d.rangeRead(selection, kvs))
		}
		if i == len(keys) {
			return leases, nil
		}

		kv, err := tx.Get(keys[i])
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return nil, err
		}
		leases[keys[i]] = kv.Lease
		o.reads = append(o.reads, denseRead{keys: keys[i : i+1], found: map[string]uint64{keys[i]: d.observe(kv)}})
	}
}

// writeInTx writes one or two keys, including the first that was read.
func (d *Dense) writeInTx(tx *client.Tx, o *denseOp, rng *rand.Rand, read []string, leases map[string]uint64) error {
	targets := d.drawKeys(rng, 1+rng.IntN(2))
	if len(read) > 0 && !slices.Contains(targets, read[0]) {
		targets[0] = read[0]
	}

	for _, key := range targets {
		w := d.drawWrite(rng, key)
		if leases[key] != 0 && !w.deletes && rng.IntN(2) == 0 {
			w.ttl, w.lease = 0, leases[key] // keeps the TTL
		}
		o.writes = append(o.writes, w)
		if err := w.addTo(tx); err != nil {
			return err
		}
	}
	return nil
}

// hotDenseKeys is the number of keys that WriteBlind contends for.
const hotDenseKeys = 5

// WriteBlind is the work of one client until ctx ends. In bursts, it runs concurrent transactions that only put and delete a few
// keys, so that they share keys and take turns. Now and then it reads those keys.
func (d *Dense) WriteBlind(ctx context.Context, cl *client.Client, number int, rng *rand.Rand, bursts *Registers) {
	for bursts.awaitNextCall(ctx, rng) {
		var calls sync.WaitGroup
		for range 1 + rng.IntN(2) {
			rng := rand.New(rand.NewPCG(rng.Uint64(), 0))
			calls.Go(func() {
				run := d.blindTxn
				if rng.IntN(5) == 0 {
					run = drawFrom(rng, d.getHotKey, d.getHotKey, d.getHotKey, d.swapHotKey)
				}
				err := d.call(ctx, cl, rng, run)
				d.Recorder.RecordCall("blind-bursts", number, history.CallTxn, err)
			})
		}
		calls.Wait()
	}
}

func (d *Dense) getHotKey(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	return d.get(ctx, o, d.keys[rng.IntN(hotDenseKeys)])
}

// swapHotKey puts a hot key, and gets the version that it has replaced.
func (d *Dense) swapHotKey(ctx context.Context, o *denseOp, rng *rand.Rand) error {
	w := d.drawWrite(rng, d.keys[rng.IntN(hotDenseKeys)])
	w.deletes, w.ttl = false, 0
	o.name, o.writes = "swap", []denseWrite{w}

	res, err := o.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(w.key, []byte(w.value), client.WithPrev())}})
	o.revision = res.Revision
	if err == nil && res.Results[0].Err == nil {
		prev := *cmp.Or(res.Results[0].KV, new(client.KeyValue))
		prev.Key = w.key
		o.reads = []denseRead{{keys: []string{w.key}, found: map[string]uint64{w.key: d.observe(prev)}}}
	}
	return err
}

// blindTxn writes up to three hot keys. A delete in a Txn has a result, so deletes use Transact.
func (d *Dense) blindTxn(ctx context.Context, o *denseOp, rng *rand.Rand) (err error) {
	o.name = "blind txn"
	var txn client.Txn
	for _, i := range rng.Perm(hotDenseKeys)[:1+rng.IntN(3)] {
		w := d.drawWrite(rng, d.keys[i])
		w.ttl = 0
		o.writes = append(o.writes, w)
		txn.Then = append(txn.Then, w.op())
	}

	if !slices.ContainsFunc(o.writes, func(w denseWrite) bool { return w.deletes }) {
		res, err := o.client.Txn(ctx, txn)
		o.revision = res.Revision
		return err
	}
	o.revision, err = o.client.Transact(ctx, func(tx *client.Tx) (err error) {
		for _, w := range o.writes {
			err = cmp.Or(err, w.addTo(tx))
		}
		return err
	})
	return err
}
