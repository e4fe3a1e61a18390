package client

import (
	"bytes"
	"cmp"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/slot"
)

// txSnapshot is a revision at which some spans were current at one point in time during the call of Transact.
//
// A read-only attempt is normally validated after its last read, so a slow one on frequently written keys would conflict
// every time. A snapshot moves the proof to the start, for the spans that the attempt is expected to read. If the attempt reads
// only these spans at that revision, it is linearized at the proof, and later writes cannot invalidate it. If it reads anything
// else, it is validated as usual.
type txSnapshot struct {
	revision uint64
	spans    spanSet
}

// snapshotOfShard obtains a snapshot of the spans by running a read-only Txn. It returns nil if that fails, or if the
// spans cross shards, in which case the Txn would need log entries. A stale map affects only this cost.
func (tx *Tx) snapshotOfShard(spans spanSet) *txSnapshot {
	table := tx.client.cluster.RoutingTable()
	if table == nil || len(latchRequests(table, spans)) != 1 {
		return nil
	}

	var t Txn
	for _, sp := range spans {
		if sp.isKey() {
			t.If = append(t.If, IfMissing(string(sp.start)))
		} else {
			t.Then = append(t.Then, OpRange(From(string(sp.start)), To(string(sp.end)), Limit(1), KeysOnly()))
		}
	}

	// The revision covers both branches, so the result of the compares is irrelevant.
	res, err := tx.client.tryTxn(tx.ctx, tx.clusterEra, t, &kvdpb.TxnRequest{Brief: true, Impatient: true})
	if err != nil {
		return nil // the next attempt is validated instead
	}
	return &txSnapshot{revision: res.Revision, spans: spans}
}

// snapshotAt obtains a snapshot of spans on any shards, with the two phases of readAtOneRevision but without fetching keys. It
// returns nil if that fails, or if the spans have changed above rev. A latch prevents such changes.
func (tx *Tx) snapshotAt(rev uint64, spans spanSet) *txSnapshot {
	c := tx.client.cluster
	if !c.BatchesReads() {
		return nil
	}

	var keys []string
	for _, sp := range spans {
		if sp.isKey() {
			keys = append(keys, string(sp.start))
		}
	}
	r := c.NewRetry(tx.ctx)
	sets, err := tx.client.readSetsOf(tx.ctx, r, slices.Values(keys), slices.DeleteFunc(slices.Clone(spans), span.isKey))
	if err != nil {
		return nil
	}

	// In this order (R7): all shards close the revision before any of them confirms it.
	closes := checkOnlyReads(sets, rev, nil /* since */)
	if err := c.ReadShards(tx.ctx, r.Deadline, closes); err != nil {
		return nil
	}
	confirms := checkOnlyReads(sets, rev, &rev)
	if err := c.ReadShards(tx.ctx, r.Deadline, confirms); err != nil || !noneChanged(confirms) {
		return nil
	}
	return &txSnapshot{revision: rev, spans: spans}
}

// covers reports whether an attempt has read only from the snapshot, which may be nil.
func (s *txSnapshot) covers(tx *Tx) bool {
	return s != nil && s.revision == tx.readRevision && s.spans.coversAll(tx.spans())
}

// spanSet is a sorted list of disjoint, non-empty spans.
type spanSet []span

// newSpanSet returns a set that covers non-empty spans, and fits into a Txn or a latch. If there are too many, it also
// covers the smallest gaps between them. For example, to reduce jobs/1, jobs/7 and users/3 to two spans, it would join the
// first two.
func newSpanSet(spans []span) spanSet {
	sorted := slices.SortedFunc(slices.Values(spans), func(a, b span) int { return bytes.Compare(a.start, b.start) })
	set := mergeSpans(sorted, make([]bool, len(sorted)))
	ranges := slices.DeleteFunc(slices.Clone(set), span.isKey)
	if len(ranges) <= limits.MaxTxnRanges && len(set) <= limits.MaxTxnOps {
		return set
	}

	// Sort the gaps from widest to narrowest. Gap i lies before set[i], and is narrower the longer the common prefix of its
	// neighbors.
	gaps := make([]int, len(set)-1)
	for i := range gaps {
		gaps[i] = i + 1
	}
	closeness := func(gap int) int { return len(commonPrefix(set[gap-1].start, set[gap].start)) }
	slices.SortStableFunc(gaps, func(a, b int) int { return cmp.Compare(closeness(a), closeness(b)) })

	// Keep the widest gaps and bridge the rest.
	bridged := make([]bool, len(set))
	for _, gap := range gaps[limits.MaxTxnRanges-1:] {
		bridged[gap] = true
	}
	return mergeSpans(set, bridged)
}

// mergeSpans merges each of the sorted spans with its predecessor if they overlap, or if it is marked as bridged.
func mergeSpans(sorted []span, bridged []bool) (set spanSet) {
	for i, sp := range sorted {
		if i == 0 {
			set = append(set, sp)
			continue
		}

		last := &set[len(set)-1]
		joinsLast := bridged[i] || last.contains(string(sp.start))
		if !joinsLast {
			set = append(set, sp)
		} else if !last.covers(sp) {
			last.end = sp.end
			last.slot, last.oneSlot = slot.OfKeyOrRange(last.start, last.end)
		}
	}
	return set
}

// indexAfter returns the index of the first span that starts after a key.
func (set spanSet) indexAfter(key []byte) int {
	return sort.Search(len(set), func(i int) bool { return bytes.Compare(set[i].start, key) > 0 })
}

func (set spanSet) covers(sp span) bool {
	i := set.indexAfter(sp.start)
	return i > 0 && set[i-1].covers(sp)
}

func (set spanSet) coversAll(spans []span) bool {
	return !slices.ContainsFunc(spans, func(sp span) bool { return !set.covers(sp) })
}

// widenedBy returns the set extended by the reads of another attempt. A function that reads different keys each time
// probably stays near them, so each new span is widened to the longest prefix that it shares with the set. For example, if
// the set has jobs/17 and the attempt has read jobs/23, the result covers all of jobs/.
func (set spanSet) widenedBy(reads []span) spanSet {
	spans := slices.Concat(reads, set)
	for _, sp := range reads {
		if len(set) == 0 || set.covers(sp) {
			continue
		}
		i := set.indexAfter(sp.start)
		before := set[max(i-1, 0)]
		after := set[min(i, len(set)-1)]
		o := rangeOptions{prefix: max(commonPrefix(sp.start, before.start), commonPrefix(sp.start, after.start))}
		spans = append(spans, o.span())
	}
	return newSpanSet(spans)
}

func commonPrefix(a, b []byte) string {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return string(a[:n])
}
