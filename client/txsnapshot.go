package client

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// txSnapshot is a revision that is strictly serializable for some keys and ranges: a read-only Txn of all of them was
// executed there during the call of Transact. An attempt that reads only these at that revision is equivalent to the Txn,
// so later writes cannot invalidate it, however long it takes.
type txSnapshot struct {
	revision uint64
	keys     map[string]KeyValue // only the names count
	ranges   []txRange
}

// takeSnapshot returns a new snapshot of what the attempt has read. It returns nil if that fails, or if the reads span
// shards, where the Txn would need log entries. A stale map affects only this cost.
func (tx *Tx) takeSnapshot() *txSnapshot {
	var t Txn
	for key := range tx.readKeys {
		t.If = append(t.If, IfMissing(key))
	}
	for _, r := range tx.readRanges {
		if !r.span.empty() {
			t.Then = append(t.Then, OpRange(From(string(r.span.start)), To(string(r.span.end)), Limit(1), KeysOnly()))
		}
	}

	table := tx.client.cluster.RoutingTable()
	if table == nil || len(latchRequests(table, t.spans())) != 1 {
		return nil
	}

	// The revision covers both branches, so the result of the compares is irrelevant.
	res, err := tx.client.tryTxn(tx.ctx, tx.clusterEra, t, &kvdpb.TxnRequest{Brief: true, Impatient: true})
	if err != nil {
		return nil // the next attempt is validated instead
	}
	return &txSnapshot{revision: res.Revision, keys: tx.readKeys, ranges: tx.readRanges}
}

// covers reports whether an attempt has read only from the snapshot, which may be nil.
func (s *txSnapshot) covers(tx *Tx) bool {
	if s == nil || s.revision != tx.readRevision {
		return false
	}
	for key := range tx.readKeys {
		if _, ok := s.keys[key]; !ok && !s.coversSpan(keySpan([]byte(key))) {
			return false
		}
	}
	return !slices.ContainsFunc(tx.readRanges, func(r txRange) bool { return !s.coversSpan(r.span) })
}

func (s *txSnapshot) coversSpan(sp span) bool {
	return sp.empty() || slices.ContainsFunc(s.ranges, func(r txRange) bool {
		endsWithin := len(r.span.end) == 0 || (len(sp.end) > 0 && bytes.Compare(sp.end, r.span.end) <= 0)
		return endsWithin && r.span.contains(string(sp.start))
	})
}
