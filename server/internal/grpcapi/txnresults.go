package grpcapi

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// The state machine applies a transaction's writes, but returns no values. This file reconstructs what each operation would
// have seen from two MVCC snapshots: just before the transaction, and just after it. For a transaction at revision 10:
//
//	operation      reads
//	get a          a at 9, because it has not been written yet
//	put a (prev)   a at 9
//	get a          a at 10
//	range [a, z)   a at 10, and all other keys at 9
//	delete b       b at 9, to report whether it existed
//
// Two snapshots suffice because a branch writes each key at most once, so there are no intermediate values.
//
// The size of the results is unknown until they are read. So reading starts with a small memory allowance, the grant, and
// starts over with a larger one after errExceedsGrant: see addTxnResponse.

// readTxnResponse returns the response to an executed transaction. It reads the history just before and just after the
// transaction's revision, so that a retry gets the same response.
func (s *service) readTxnResponse(
	ctx context.Context, r *shard.Replica, t *txn, out *fsm.Outcome, limit *responseLimit,
) (*kvdpb.TxnResponse, error) {
	resp := &kvdpb.TxnResponse{Succeeded: out.Code == fsm.OK, Revision: out.Revision, Sum: out.Sum}
	if t.omitsResults() {
		return resp, nil
	}

	ops := t.resultOps(t.executedBranch(resp.Succeeded))
	switch {
	case !anyHasResult(ops):
		empty := make([]kvdpb.TxnResult, len(ops))
		resp.Results = make([]*kvdpb.TxnResult, len(ops))
		for i := range empty {
			resp.Results[i] = &empty[i]
		}
		return resp, nil
	case limit.reached():
		return nil, errResponseFull
	}

	full, err := addTxnResponse(ctx, limit, t.grant, func(maxBytes int) (*kvdpb.TxnResponse, error) {
		results, err := s.txnResults(ctx, r, ops, out.Revision, maxBytes)
		return &kvdpb.TxnResponse{
			Succeeded: resp.Succeeded,
			Revision:  resp.Revision,
			Sum:       resp.Sum,
			Results:   results,
		}, err
	})
	if errors.Is(err, memory.ErrOverloaded) {
		// "Overloaded" would claim that the transaction was not executed.
		return nil, errResponseFull
	}
	return full, err
}

// omitsResults reports whether the client wants no results of operations.
func (t *txn) omitsResults() bool {
	wantsSums := t.req.Sums && len(t.increments) > 0
	return t.req.Brief && !wantsSums
}

// txnGrantGrowth is the factor by which the reservation for a transaction's results grows. Two steps reach MaxTxnBytes.
const txnGrantGrowth = 20

// maxTxnGrantBytes bounds that reservation, so that it fits into the smallest budget.
const maxTxnGrantBytes = 3 * MaxTxnBytes

// addTxnResponse is addResult for a transaction, whose results are too large to read before their memory is reserved. read
// returns errExceedsGrant if the results from any one shard exceed maxBytes. The reservation does not grow beyond the client's grant.
func addTxnResponse(
	ctx context.Context, limit *responseLimit, clientGrant uint32, read func(maxBytes int) (*kvdpb.TxnResponse, error),
) (*kvdpb.TxnResponse, error) {
	maxBytes := memory.SmallBytes
	defer limit.trim()
	return addResult(ctx, limit, func() (*kvdpb.TxnResponse, int, error) {
		resp, err := read(maxBytes)
		if !errors.Is(err, errExceedsGrant) {
			return resp, resp.SizeVT(), err
		}

		maxBytes = min(maxBytes*txnGrantGrowth, MaxTxnBytes)
		size := maxBytes
		if parts, crossShard := errors.AsType[partsExceedGrantError](err); crossShard {
			size = min(parts.shards*maxBytes+parts.otherBytes, maxTxnGrantBytes)
		}
		if needed := min(size, MaxTxnBytes); exceedsGrant(needed, clientGrant) {
			return withoutResults(resp, needed), 0, nil
		}
		return nil, size, err
	})
}

// txnResults returns the results of the operations of a transaction that was executed at a revision.
func (s *service) txnResults(
	ctx context.Context, r *shard.Replica, ops []*kvdpb.TxnOp, rev uint64, maxBytes int,
) ([]*kvdpb.TxnResult, error) {
	owners := s.slotOwners(r)
	parts, local := splitOps(owners, ops)
	if !local {
		return s.collectResults(ctx, owners, ops, parts, rev, maxBytes)
	}

	end, err := s.beginRange(ctx)
	if err != nil {
		return nil, err
	}
	defer end()

	layout := r.Store().LayoutRevision()
	results, err := s.readResults(ctx, r, ops, rev-1, rev, maxBytes)
	if err == nil && !ownedAllKeys(r.Store(), layout, ops, owners.layoutOf(r.ID())) {
		err = s.wrongShardError(r) // the retry looks up the new owner
	}
	return results, err
}

// readResults returns what the operations of a branch have changed and read. `before` and `after` are the revisions
// just before and just after the transaction. Results are truncated at MaxTxnBytes. If they exceed a lower maxBytes, it
// returns errExceedsGrant.
func (s *service) readResults(
	ctx context.Context, r *shard.Replica, ops []*kvdpb.TxnOp, before, after uint64, maxBytes int,
) ([]*kvdpb.TxnResult, error) {
	results := make([]*kvdpb.TxnResult, len(ops))
	reader := resultReader{
		ttls:           s.ttlsOf(r),
		ctx:            ctx,
		store:          r.Store(),
		beforeRevision: before,
		afterRevision:  after,
		bytesLeft:      maxBytes,
		writtenKeys:    make(map[string]bool),
	}
	for i, op := range ops {
		res := new(kvdpb.TxnResult)
		results[i] = res
		if err := ctx.Err(); err != nil {
			return nil, err
		}

		err := reader.read(op, res)
		switch {
		case reader.truncated && maxBytes < MaxTxnBytes:
			return nil, errExceedsGrant
		case errors.Is(err, store.ErrCompacted):
			res.Error = apierr.Errorf(kvdpb.Reason_REASON_ANSWER_LOST,
				"the transaction was executed, but the result of this operation has since been compacted").Proto
		case err != nil:
			return nil, err
		}
	}
	return results, nil
}

// resultReader reads the results of the operations of a branch, in their order. Each operation sees the writes of those
// before it.
type resultReader struct {
	ctx            context.Context //nolint:containedctx // scoped to the request
	store          *store.Store
	ttls           shardTTLs
	beforeRevision uint64
	afterRevision  uint64
	bytesLeft      int  // space left in the response
	truncated      bool // a value or a part of a range did not fit
	responseFull   bool // a value did not fit, so no more values are read

	pageKeys      int              // number of keys in the last page read from the store
	freeKeyValues []kvdpb.KeyValue // see appendKeyValue

	// What the operations so far have written. No two of them write the same key.
	writtenKeys   map[string]bool // true for a put, false for a delete
	deletedRanges []keyRange      // sorted by their starts
}

// keyRange is the half-open range [start, end). An empty end means no upper bound.
type keyRange struct {
	start, end   []byte
	skipReserved bool
}

// newKeyRange returns the range of an operation whose scope is resolved.
func newKeyRange(start, end []byte, scope kvdpb.Scope) keyRange {
	return keyRange{start: start, end: end, skipReserved: scope == kvdpb.Scope_SCOPE_USER_KEYS}
}

func (d keyRange) isEmpty() bool { return len(d.end) > 0 && bytes.Compare(d.start, d.end) >= 0 }

func (d keyRange) contains(key []byte) bool {
	if bytes.Compare(key, d.start) < 0 || (d.skipReserved && reserved.Is(key)) {
		return false
	}
	return len(d.end) == 0 || bytes.Compare(key, d.end) < 0
}

// readOp returns the operation that reads the range.
func (d keyRange) readOp() *kvdpb.TxnOp {
	return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: d.start, End: d.end, Scope: resolvedScope(d.skipReserved)}}}
}

// countBefore returns the number of keys that a range had before the transaction.
func (r *resultReader) countBefore(d keyRange) (uint64, error) {
	return r.store.Count(r.ctx, store.KeyRange{Start: d.start, End: d.end, SkipReserved: d.skipReserved}, r.beforeRevision)
}

// intersect returns the keys that are in both ranges.
func (d keyRange) intersect(e keyRange) keyRange {
	if bytes.Compare(d.start, e.start) < 0 {
		d.start = e.start
	}
	endsEarlier := len(e.end) > 0 && bytes.Compare(e.end, d.end) < 0
	if len(d.end) == 0 || endsEarlier {
		d.end = e.end
	}
	d.skipReserved = d.skipReserved || e.skipReserved
	return d
}

// read sets the result of an operation.
func (r *resultReader) read(op *kvdpb.TxnOp, res *kvdpb.TxnResult) error {
	switch o := op.Op.(type) {
	case *kvdpb.TxnOp_Put:
		r.writtenKeys[string(o.Put.Key)] = true
		if o.Put.Prev {
			return r.readKey(o.Put.Key, r.beforeRevision, res)
		}

	case *kvdpb.TxnOp_Delete:
		r.writtenKeys[string(o.Delete.Key)] = false
		_, existed, err := r.store.Get(r.ctx, o.Delete.Key, r.beforeRevision)
		if existed {
			res.Count = 1
		}
		if err != nil || !o.Delete.Prev {
			return err
		}
		return r.readKey(o.Delete.Key, r.beforeRevision, res)

	case *kvdpb.TxnOp_DeleteRange:
		deleted := newKeyRange(o.DeleteRange.Start, o.DeleteRange.End, o.DeleteRange.Scope)
		if deleted.isEmpty() {
			return nil
		}
		var err error
		i, _ := r.searchDeleted(deleted.start)
		r.deletedRanges = slices.Insert(r.deletedRanges, i, deleted)
		res.Count, err = r.countBefore(deleted)
		return err

	case *kvdpb.TxnOp_Get:
		rev := r.beforeRevision
		if r.isWritten(o.Get.Key) {
			rev = r.afterRevision
		}
		return r.readKey(o.Get.Key, rev, res)

	case *kvdpb.TxnOp_Range:
		return r.readRange(o.Range, res)
	}
	return nil
}

// isWritten reports whether one of the operations so far has written the key.
func (r *resultReader) isWritten(key []byte) bool {
	if _, ok := r.writtenKeys[string(key)]; ok {
		return true
	}
	i, exact := r.searchDeleted(key)
	if exact {
		i++
	}
	return i > 0 && r.deletedRanges[i-1].contains(key)
}

// searchDeleted returns the index in deletedRanges of the range that starts at a key, or where it would be.
func (r *resultReader) searchDeleted(key []byte) (int, bool) {
	return slices.BinarySearchFunc(r.deletedRanges, key, func(d keyRange, key []byte) int {
		return bytes.Compare(d.start, key)
	})
}

// readKey reads a key at a revision into res.
func (r *resultReader) readKey(key []byte, rev uint64, res *kvdpb.TxnResult) error {
	var v store.Version
	if !r.responseFull {
		var ok bool
		var err error
		v, ok, err = r.store.Get(r.ctx, key, rev)
		if err != nil || !ok {
			return err
		}
		r.responseFull = !r.reserve(v)
	}

	if r.responseFull {
		res.Error = apierr.Errorf(kvdpb.Reason_REASON_ANSWER_LOST,
			"the transaction was executed, but this result does not fit in the response: read it at revision %d", rev).Proto
		return nil
	}
	res.Kv = keys.ToKeyValue(r.ctx, r.ttls, v)
	return nil
}

// versionOverheadBytes is an upper bound on the encoded size of a version, excluding its key and value.
const versionOverheadBytes = 64

// expiryBytes is an upper bound on the encoded size of a version's expiry, with the name of its owner.
const expiryBytes = 128

// reserve reports whether a version fits into the response, and reserves the space.
func (r *resultReader) reserve(v store.Version) bool {
	n := versionOverheadBytes + len(v.Key) + len(v.Value)
	if v.Expiry != nil {
		n += expiryBytes
	}
	if n > r.bytesLeft {
		r.truncated = true
		return false
	}
	r.bytesLeft -= n
	return true
}

// readRange reads a range into res. It merges the keys from before the transaction with the transaction's earlier puts and
// deletes.
func (r *resultReader) readRange(op *kvdpb.RangeOp, res *kvdpb.TxnResult) error {
	within := newKeyRange(op.Start, op.End, op.Scope)
	if op.CountOnly && op.Limit == 0 {
		return r.countRange(within, res)
	}

	opts := store.RangeOptions{
		Start:        op.Start,
		End:          op.End,
		Reverse:      op.Reverse,
		KeysOnly:     op.KeysOnly || op.CountOnly,
		SkipReserved: within.skipReserved,
	}
	if op.Limit > 0 && op.Limit < maxFirstPageKeys {
		opts.Limit = int(op.Limit) + 1 // so that take sees whether there are more
	}

	// Collect the keys that the transaction has put in the range, in result order.
	var putKeys [][]byte
	for key, exists := range r.writtenKeys {
		if exists && within.contains([]byte(key)) {
			putKeys = append(putKeys, []byte(key))
		}
	}
	order := bytes.Compare
	if op.Reverse {
		order = func(x, y []byte) int { return bytes.Compare(y, x) }
	}
	slices.SortFunc(putKeys, order)

	// take adds a version to res. It returns false if the limit is reached or the response is full.
	take := func(v store.Version) bool {
		full := op.Limit > 0 && max(res.Count, uint64(len(res.Kvs))) >= op.Limit
		if !full && !op.CountOnly {
			full = !r.reserve(v)
		}
		if full {
			res.More = true
			return false
		}
		if op.CountOnly {
			res.Count++
		} else {
			res.Kvs = r.appendKeyValue(res.Kvs, &v)
		}
		return true
	}

	// takePutsBefore takes the keys that were put and sort before key, or all if key is nil. It reports whether they fit.
	takePutsBefore := func(key []byte) (bool, error) {
		for len(putKeys) > 0 {
			if key != nil && order(putKeys[0], key) >= 0 {
				break
			}
			v, _, err := r.store.Get(r.ctx, putKeys[0], r.afterRevision)
			if err != nil {
				return false, err
			}
			putKeys = putKeys[1:]
			if op.KeysOnly {
				v.Value = nil
			}
			if !take(v) {
				return false, nil
			}
		}
		return true, nil
	}

	var putErr error
	fits := true
	err := r.eachKeyBeforeTxn(opts, func(v store.Version) bool {
		if r.isWritten(v.Key) {
			return true
		}
		fits, putErr = takePutsBefore(v.Key)
		if putErr != nil || !fits {
			return false
		}
		fits = take(v)
		return fits
	})
	if err == nil && putErr == nil && fits {
		_, putErr = takePutsBefore(nil)
	}
	return errors.Join(err, putErr)
}

// appendKeyValue appends a version to the result of a range. The messages for one page of the store are allocated together.
func (r *resultReader) appendKeyValue(kvs []*kvdpb.KeyValue, v *store.Version) []*kvdpb.KeyValue {
	if len(r.freeKeyValues) == 0 {
		count := min(r.pageKeys, r.bytesLeft/versionOverheadBytes)
		r.freeKeyValues = make([]kvdpb.KeyValue, max(count, 1))
		kvs = slices.Grow(kvs, len(r.freeKeyValues))
	}
	kv := &r.freeKeyValues[0]
	r.freeKeyValues = r.freeKeyValues[1:]
	keys.FillKeyValue(r.ctx, r.ttls, kv, v)
	return append(kvs, kv)
}

// countRange sets a result to the number of keys in a range, as changed by the transaction so far.
func (r *resultReader) countRange(within keyRange, res *kvdpb.TxnResult) (err error) {
	res.Count, err = r.countBefore(within)
	if err != nil {
		return err
	}

	for key, exists := range r.writtenKeys {
		if !within.contains([]byte(key)) {
			continue
		}
		_, existed, err := r.store.Get(r.ctx, []byte(key), r.beforeRevision)
		switch {
		case err != nil:
			return err
		case exists && !existed:
			res.Count++
		case existed && !exists:
			res.Count--
		}
	}

	for _, d := range r.deletedRanges {
		overlap := d.intersect(within)
		if overlap.isEmpty() {
			continue
		}
		n, err := r.countBefore(overlap)
		if err != nil {
			return err
		}
		res.Count -= n
	}
	return nil
}

// eachKeyBeforeTxn calls yield for the keys that a range had before the transaction, until yield returns false.
func (r *resultReader) eachKeyBeforeTxn(opts store.RangeOptions, yield func(store.Version) bool) error {
	opts.Revision = r.beforeRevision
	opts.MaxBytes = maxRangePageBytes
	if len(opts.End) == 0 {
		opts.End = nil
	}

	for {
		page, err := r.store.Range(r.ctx, opts)
		if err != nil {
			return err
		}

		r.pageKeys = len(page.Versions)
		for _, v := range page.Versions {
			if r.store.OwnsSlot(slot.Of(v.Key)) && !yield(v) {
				return nil
			}
		}
		if !page.More {
			return nil
		}
		opts = nextPageOptions(opts, page)
	}
}
