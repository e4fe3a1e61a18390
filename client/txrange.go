package client

import (
	"errors"
	"iter"
	"math"
	"slices"

	"github.com/kvd-io/kvd/proto/slot"
)

// Range returns the keys that the options select, in byte order, or with Reverse in descending order. Besides the
// options that select keys, Limit and KeysOnly apply. If others write to the range, the transaction runs again. If the
// loop ends early, only the part up to the last key counts. An error ends the iteration. It returns the same errors as
// Client.Range.
//
// The range includes the transaction's writes from before the loop, but none that are made within it. Without KeysOnly, Get and
// GetMany need no request for a key that it has returned. The transaction remembers up to 32 MiB of such keys, and then starts over.
func (tx *Tx) Range(opts ...RangeOption) iter.Seq2[KeyValue, error] {
	o := applyRangeOptions(opts)
	return func(yield func(KeyValue, error) bool) {
		if err := tx.scan(&o, func(kv KeyValue) bool { return yield(kv, nil) }); err != nil {
			yield(KeyValue{}, tx.Reject(&Error{Op: "range", Key: o.errorKey(), Err: err}))
		}
	}
}

func (tx *Tx) scan(o *rangeOptions, yield func(KeyValue) bool) error {
	if err := tx.calls.begin(); err != nil {
		return err
	}
	defer tx.calls.end()

	if err := opRange(*o, false /* count */).err; err != nil {
		return err
	}

	m := txMerge{
		tx:        tx,
		options:   o,
		yield:     yield,
		ownKeys:   tx.ownKeysIn(o),
		ownWrites: make(map[string]Op),
	}
	for _, key := range m.ownKeys {
		m.ownWrites[key] = tx.writes[key]
	}

	if kvs, ok := tx.fetchedRanges[o.id()]; ok {
		complete := true
		for i := 0; complete && i < len(kvs); i++ {
			complete = m.yieldClusterKey(kvs[i])
		}
		return m.finish(complete, tx.readRevision)
	}

	base := *o
	base.AtRevision = tx.readRevision
	if o.limit > 0 {
		base.onlyReturnedKeys = true
		// The transaction may have deleted some of these keys itself, at most as many as it has written.
		base.limit = o.limit + min(len(m.ownKeys), math.MaxInt-o.limit)
	}
	s, err := tx.client.scan(tx.ctx, &base, nil /* revisions */)
	if err != nil {
		return tx.checkReadError(err)
	}
	defer s.close()

	complete := true
	for complete && (s.returnedKeys < base.limit || base.limit == 0) {
		kv, err := s.next()
		if err != nil {
			if m.lastKey != "" { // fn may derive its own error from the keys that it has seen
				tx.addReadRange(m.readPart(false /* complete */), base.AtRevision)
			}
			return tx.checkReadError(err)
		}
		if tx.readRevision == 0 {
			tx.readRevision = s.info.Revision
		}
		if kv == nil {
			break
		}
		complete = m.yieldClusterKey(newKeyValue(kv, ""))
	}
	return m.finish(complete, base.AtRevision)
}

// ownKeysIn returns the keys that the transaction has written and the options select, in order.
func (tx *Tx) ownKeysIn(o *rangeOptions) (keys []string) {
	sp := o.span()
	for key := range tx.writes {
		if sp.selects(key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	if o.reverse {
		slices.Reverse(keys)
	}
	return keys
}

const (
	// maxRangeKeyBytes limits the memory of rangeKeys, because a read-only transaction can stream a range of any size.
	maxRangeKeyBytes = 32 << 20
	// rangeKeyOverhead is about the size of a map entry without its key and value.
	rangeKeyOverhead = 128
)

// rangeKeys has the stored keys that ranges have returned with their values. Each lies in the part of its range that is validated.
type rangeKeys struct {
	byKey map[string]KeyValue
	bytes int
}

// add remembers a key. If that needs space, it forgets the earlier ones, so that a loop can always get its current key.
func (r *rangeKeys) add(kv KeyValue) {
	// The gateways read the keys of the other APIs, within a memory budget that does not cover a second copy.
	if _, isKnown := r.byKey[kv.Key]; isKnown || slot.RequiresOneShard([]byte(kv.Key)) {
		return
	}
	size := rangeKeyOverhead + len(kv.Key) + len(kv.Value)
	if r.byKey == nil || r.bytes+size > maxRangeKeyBytes {
		*r = rangeKeys{byKey: make(map[string]KeyValue)}
	}

	kv.Value = slices.Clone(kv.Value) // the caller of Range may modify it
	r.byKey[kv.Key] = kv
	r.bytes += size
}

// txMerge merges the keys of a range with those that the transaction itself has written.
type txMerge struct {
	tx        *Tx
	options   *rangeOptions
	yield     func(KeyValue) bool
	ownKeys   []string      // remaining keys that the transaction has written
	ownWrites map[string]Op // their writes when the range began

	yieldedKeys     int
	clusterKeyCount uint64 // number of keys that were read from the cluster
	lastKey         string // last key, from either side
	err             error  // from reading a key that the transaction has incremented
}

// precedes reports whether key a comes strictly before key b in the iteration order.
func (m *txMerge) precedes(a, b string) bool {
	if m.options.reverse {
		return a > b
	}
	return a < b
}

// yieldClusterKey yields the transaction's own keys that precede kv, and then kv unless an own write shadows it. It
// returns false if no more keys are needed.
func (m *txMerge) yieldClusterKey(kv KeyValue) bool {
	for len(m.ownKeys) > 0 && m.precedes(m.ownKeys[0], kv.Key) {
		if !m.yieldOwnKey() {
			return false
		}
	}
	if m.reachedLimit() {
		return false
	}

	m.lastKey = kv.Key
	m.clusterKeyCount++
	if !m.options.keysOnly {
		m.tx.rangeKeys.add(kv)
	}
	if len(m.ownKeys) > 0 && m.ownKeys[0] == kv.Key {
		return m.yieldOwnKey()
	}
	m.yieldedKeys++
	return m.yield(kv)
}

// finish follows the last of the cluster's keys, and records the read. complete is false if the iteration has ended early.
func (m *txMerge) finish(complete bool, atRevision uint64) error {
	if complete {
		complete = m.yieldRemainingOwnKeys() && !m.reachedLimit()
	}
	m.tx.addReadRange(m.readPart(complete), atRevision)
	return m.err
}

// yieldRemainingOwnKeys yields the remaining keys that the transaction has written.
func (m *txMerge) yieldRemainingOwnKeys() bool {
	for len(m.ownKeys) > 0 {
		if !m.yieldOwnKey() {
			return false
		}
	}
	return true
}

func (m *txMerge) yieldOwnKey() bool {
	if m.reachedLimit() {
		return false
	}

	key := m.ownKeys[0]
	m.ownKeys = m.ownKeys[1:]
	m.lastKey = key

	kv, err := m.tx.resultingKeyValue(m.ownWrites[key])
	if errors.Is(err, ErrNotFound) {
		return true // the transaction has deleted the key
	}
	if err != nil {
		m.err = err
		return false
	}
	if m.options.keysOnly {
		kv.Value = nil
	}
	m.yieldedKeys++
	return m.yield(kv)
}

func (m *txMerge) reachedLimit() bool { return m.options.limit > 0 && m.yieldedKeys >= m.options.limit }

// readPart returns the range that was read: the whole one, or up to the last key.
func (m *txMerge) readPart(complete bool) txRange {
	sp := m.options.span()
	if !complete {
		if m.options.reverse {
			sp.start = []byte(m.lastKey)
		} else {
			sp.end = keyAfter([]byte(m.lastKey))
		}
	}
	return txRange{span: sp, count: m.clusterKeyCount}
}
