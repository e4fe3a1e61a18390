package client

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// ReadAhead collects the keys and ranges that a transaction may read, and fetches them concurrently. That changes no result: only what
// the transaction then reads counts toward its conflicts, and whatever was not fetched takes a request of its own.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
type ReadAhead struct {
	tx         *Tx
	keys       []string
	needsValue map[string]bool // has all keys
	ranges     []rangeOptions
	hasRange   map[rangeID]bool
}

// rangeID identifies the ranges that return the same keys.
type rangeID struct {
	start, end        string
	scope             kvdpb.Scope
	keysOnly, reverse bool
}

func (o *rangeOptions) id() rangeID {
	sp := o.span()
	return rangeID{string(sp.start), string(sp.end), sp.scope, o.keysOnly, o.reverse}
}

// ReadOnlyTx returns a transaction that reads at a revision, and is neither validated nor committed, so concurrent writes cannot starve it.
//
// Within an etcd keyspace or a Consul datacenter, it is linearizable if its revision comes from a linearizable read: the keys
// share one slot, and no cross-shard transaction may write them, so that revision covers every acknowledged write.
func (in Internal) ReadOnlyTx(ctx context.Context, revision uint64) *Tx {
	next := nextTx{client: in.client, clusterEra: in.client.cluster.Era(), readRevision: revision}
	return next.newAttempt(ctx, 0 /* attempt */)
}

// WriteCount returns the number of keys that a transaction has written or deleted. Its commit fails above MaxTxnOps.
func (Internal) WriteCount(tx *Tx) int { return len(tx.writes) }

// ReadAhead returns an empty ReadAhead.
func (Internal) ReadAhead(tx *Tx) *ReadAhead {
	return &ReadAhead{tx: tx, needsValue: make(map[string]bool), hasRange: make(map[rangeID]bool)}
}

// Key adds a key for Tx.Get, or without its value for Internal.Stat.
func (r *ReadAhead) Key(key string, needsValue bool) {
	if checkKeyValue(key, nil /* value */) != nil {
		return
	}
	if _, ok := r.needsValue[key]; !ok {
		r.keys = append(r.keys, key)
	}
	r.needsValue[key] = r.needsValue[key] || needsValue
}

// Range adds a range for a Tx.Range with the same From, To and KeysOnly. It is given up once it reaches the limit, unless that is 0.
func (r *ReadAhead) Range(from, to string, needsValues bool, limit int) {
	o := rangeOptions{from: from, to: to, keysOnly: !needsValues, limit: limit}
	id := o.id()
	_, isFetched := r.tx.fetchedRanges[id]
	if isFetched || r.hasRange[id] || o.span().empty() || checkSpan(o.span()) != nil {
		return
	}
	r.hasRange[id] = true
	r.ranges = append(r.ranges, o)
}

// Fetch reads what was added, and passes each key to charge as it arrives. These calls may overlap. It returns the error of charge, and
// those of Tx.Range except ErrDenied, because the transaction may never read the key that was denied.
func (r *ReadAhead) Fetch(charge func(*KeyValue) error) error {
	tx := r.tx
	if err := tx.calls.begin(); err != nil {
		return &Error{Op: "transact", Err: err}
	}
	defer tx.calls.end()

	// The first read has to choose the revision, so a single one gains nothing.
	if tx.readRevision == 0 && len(r.keys)+len(r.ranges) < 2 {
		return nil
	}
	err := r.chooseRevision(charge)
	if err == nil {
		err = r.fetchAll(charge)
	}
	if errors.Is(err, ErrDenied) {
		return nil
	}
	return tx.checkReadError(err)
}

// chooseRevision makes the first read of the transaction, unless it has a revision.
func (r *ReadAhead) chooseRevision(charge func(*KeyValue) error) error {
	if r.tx.readRevision != 0 {
		return nil
	}
	var key string
	if len(r.keys) > 0 {
		key = r.keys[0]
	} else {
		from := r.ranges[0].from
		key = from[:min(len(from), MaxKeySize)]
	}

	if err := r.tx.prefetch([]string{key}, needsNoValue); err != nil {
		return err
	}
	return charge(new(r.tx.prefetched[key].kv))
}

func (r *ReadAhead) fetchAll(charge func(*KeyValue) error) error {
	tx := r.tx
	keys := slices.DeleteFunc(r.keys, func(key string) bool {
		_, isKnown := tx.knownKey(key, r.needsValue[key])
		return isKnown
	})
	slices.Sort(keys)

	var found GetManyResult
	rangeKeys := make([][]KeyValue, len(r.ranges))
	reads, ctx := errgroup.WithContext(tx.ctx)
	reads.SetLimit(maxParallelGets)
	reads.Go(func() (err error) {
		o := getOptions{ReadOptions: cluster.ReadOptions{AtRevision: tx.readRevision}, charge: charge}
		o.needsValue = func(key string) bool { return r.needsValue[key] }
		found, err = tx.client.getEach(ctx, keys, o)
		return err
	})
	for i := range r.ranges {
		reads.Go(func() (err error) {
			rangeKeys[i], err = r.fetchRange(ctx, r.ranges[i], charge)
			return err
		})
	}
	if err := reads.Wait(); err != nil {
		return &Error{Op: "transact", Err: err}
	}

	if tx.prefetched == nil {
		tx.prefetched = make(map[string]prefetchedKey, len(keys))
	}
	for _, key := range keys {
		kv, exists := found.KVs[key]
		tx.prefetched[key] = prefetchedKey{kv: kv, hasValue: !exists || r.needsValue[key]}
		tx.readsMayBeOld = tx.readsMayBeOld || !tx.isCurrentSlot(slot.Of([]byte(key)))
	}

	if tx.fetchedRanges == nil {
		tx.fetchedRanges = make(map[rangeID][]KeyValue, len(r.ranges))
	}
	for i, kvs := range rangeKeys {
		if o := &r.ranges[i]; o.limit == 0 || len(kvs) < o.limit {
			tx.fetchedRanges[o.id()] = kvs
		}
	}
	return nil
}

func (r *ReadAhead) fetchRange(ctx context.Context, o rangeOptions, charge func(*KeyValue) error) (kvs []KeyValue, _ error) {
	o.AtRevision = r.tx.readRevision
	var chargeErr error
	err := r.tx.client.forEachKey(ctx, &o, func(kv KeyValue) bool {
		kvs = append(kvs, kv)
		chargeErr = charge(&kv)
		return chargeErr == nil
	})
	return kvs, errors.Join(err, chargeErr)
}
