package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// interpretTxn executes a transaction that has no native equivalent because it uses nesting, range comparisons, limits or
// past revisions. It evaluates the transaction on a snapshot, and commits the writes if the read set is unchanged.
func (s *Server) interpretTxn(ctx context.Context, c *client.Client, req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	// Read the revisions first. The transaction then reads at this revision or later, so the header can report it if nothing
	// is written.
	revs, err := s.keyspaceRevisions(ctx, c)
	if err != nil {
		return nil, err
	}
	if !mayWrite(req.Success) && !mayWrite(req.Failure) {
		resp, err := s.evaluateAt(ctx, c, req, revs, revs.revision)
		return resp, toEtcdError(err)
	}

	var t *interpreter
	var resp *etcdpb.TxnResponse
	evaluate := func(tx *client.Tx) error {
		responseOf(ctx).Restart()
		t = s.newInterpreter(c, tx, revs)
		var err error
		resp, err = t.evaluate(req)
		if err != nil {
			return err
		}
		return t.addWrites(tx)
	}

	var revision uint64
	err = responseOf(ctx).Collect(ctx, func() (err error) {
		revision, err = c.Transact(ctx, evaluate)
		if err != nil {
			// Release the keys before Collect waits for memory.
			t, resp = nil, nil
		}
		return err
	})
	if err != nil {
		return nil, toEtcdError(err)
	}

	// Without writes, the revision may come from the clock and be ahead of the latest readable revision.
	if len(t.pendingWrites) == 0 {
		current, err := s.currentRevision(ctx, c)
		if err != nil {
			return nil, err
		}
		revision = min(revision, current)
	}

	revision = max(revision, revs.revision)
	t.setRevision(int64(revision))
	resp.Header = s.header(revision)
	return resp, nil
}

// reconstructResponse returns the response to a transaction that was executed, but whose results were too large for
// kvd's response. It evaluates the transaction again on the revision before it, without writing.
func (s *Server) reconstructResponse(
	ctx context.Context, c *client.Client, req *etcdpb.TxnRequest, revision uint64,
) (*etcdpb.TxnResponse, error) {
	resp, err := s.evaluateAt(ctx, c, req, keyspaceRevisions{revision: revision - 1}, revision)
	return resp, errorAfterWrite(err)
}

// evaluateAt evaluates a transaction at revs.revision without writing. The response reports revision.
func (s *Server) evaluateAt(ctx context.Context, c *client.Client, req *etcdpb.TxnRequest,
	revs keyspaceRevisions, revision uint64,
) (*etcdpb.TxnResponse, error) {
	var resp *etcdpb.TxnResponse
	err := responseOf(ctx).Collect(ctx, func() error {
		t := s.newInterpreter(c, c.Internal().ReadOnlyTx(ctx, revs.revision), revs)
		evaluated, err := t.evaluate(req)
		if err != nil {
			return err
		}
		t.setRevision(int64(revision))
		resp = evaluated
		return nil
	})
	if err != nil {
		return nil, err
	}

	resp.Header = s.header(revision)
	return resp, nil
}

// interpreter evaluates one attempt at a transaction, including nested transactions, and buffers its writes:
//
//  1. evaluate chooses the branches (see readahead.go), and builds the response. Comparisons read the snapshot. Operations read
//     the snapshot with the buffered writes applied (readCurrent), unless they specify a revision.
//  2. addWrites passes the writes to a client.Tx, which commits them only if the keys that it read are unchanged. After
//     a conflict, a new interpreter starts over. evaluateAt skips this step.
//  3. setRevision fills in the commit revision, which was unknown in step 1.
//
// For example, in "put a; get a" the get returns the buffered key, whose ModRevision is pendingRevision. If the transaction
// commits at revision 42, step 3 replaces that placeholder with 42.
type interpreter struct {
	server         *Server
	ctx            context.Context //nolint:containedctx // the request's context
	client         *client.Client
	stateBefore    keyspaceRevisions
	snapshotReader *client.Tx                  // reads keys as they were before the transaction
	pastReaders    map[int64]*client.Tx        // for the ranges that specify a revision
	succeeded      map[*etcdpb.TxnRequest]bool // whether the comparisons hold, for each transaction that is executed

	// pendingWrites is indexed by stored key. A nil value is a deletion.
	pendingWrites map[string]*etcdpb.KeyValue
	// These parts of the response are patched by setRevision once the commit revision is known.
	versionsToFinish []*etcdpb.KeyValue
	headersToFinish  []*etcdpb.ResponseHeader
}

func (s *Server) newInterpreter(c *client.Client, tx *client.Tx, before keyspaceRevisions) *interpreter {
	return &interpreter{
		server:         s,
		ctx:            tx.Context(),
		client:         c,
		stateBefore:    before,
		snapshotReader: tx,
		pastReaders:    make(map[int64]*client.Tx),
		succeeded:      make(map[*etcdpb.TxnRequest]bool),
		pendingWrites:  make(map[string]*etcdpb.KeyValue),
	}
}

// pendingRevision is a placeholder for the commit revision. It compares greater than every real revision.
const pendingRevision = math.MaxInt64

// setRevision sets the revision of the transaction in its response.
func (t *interpreter) setRevision(revision int64) {
	for _, h := range t.headersToFinish {
		h.Revision = revision
	}
	for _, kv := range t.versionsToFinish {
		if kv.ModRevision == pendingRevision {
			kv.ModRevision = revision
		}
		if kv.CreateRevision == pendingRevision {
			kv.CreateRevision = revision
		}
	}
}

func (t *interpreter) addWrites(tx *client.Tx) error {
	for key, kv := range t.pendingWrites {
		var err error
		if kv == nil {
			err = tx.Delete(key)
		} else {
			err = tx.Put(key, kv.Value, client.WithLease(uint64(kv.Lease)), client.AllowReserved())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *interpreter) newHeader() *etcdpb.ResponseHeader {
	h := new(etcdpb.ResponseHeader)
	t.headersToFinish = append(t.headersToFinish, h)
	return h
}

func (t *interpreter) evaluate(req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	chosen, err := t.chooseBranches(req)
	if err != nil {
		return nil, err
	}
	if err := t.readOperationsAhead(chosen); err != nil {
		return nil, err
	}
	return t.evaluateTxn(req)
}

// evaluateTxn evaluates the operations in the chosen branch of a transaction.
func (t *interpreter) evaluateTxn(req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	resp := &etcdpb.TxnResponse{Header: t.newHeader(), Succeeded: t.succeeded[req]}
	for _, op := range t.branchOf(req) {
		out := new(etcdpb.ResponseOp)
		switch o := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			r, err := t.evaluateRange(o.RequestRange)
			if err != nil {
				return nil, err
			}
			out.Response = &etcdpb.ResponseOp_ResponseRange{ResponseRange: r}

		case *etcdpb.RequestOp_RequestPut:
			r, err := t.evaluatePut(o.RequestPut)
			if err != nil {
				return nil, err
			}
			out.Response = &etcdpb.ResponseOp_ResponsePut{ResponsePut: r}

		case *etcdpb.RequestOp_RequestDeleteRange:
			r, err := t.evaluateDelete(o.RequestDeleteRange)
			if err != nil {
				return nil, err
			}
			out.Response = &etcdpb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: r}

		case *etcdpb.RequestOp_RequestTxn:
			r, err := t.evaluateTxn(o.RequestTxn)
			if err != nil {
				return nil, err
			}
			out.Response = &etcdpb.ResponseOp_ResponseTxn{ResponseTxn: r}
		}
		resp.Responses = append(resp.Responses, out)
	}
	return resp, nil
}

// evaluateCompare reports whether a comparison holds for all keys of a range. If there are none, a missing key is compared.
func (t *interpreter) evaluateCompare(c *etcdpb.Compare) (bool, error) {
	kvs, err := t.read(t.snapshotReader, readOfCompare(c))
	if err != nil {
		return false, err
	}

	if len(kvs) == 0 {
		return c.Target != etcdpb.Compare_VALUE && compareHolds(c, new(etcdpb.KeyValue)), nil
	}
	fails := func(kv *etcdpb.KeyValue) bool { return !compareHolds(c, kv) }
	return !slices.ContainsFunc(kvs, fails), nil
}

func compareHolds(c *etcdpb.Compare, kv *etcdpb.KeyValue) bool {
	var order int
	n := comparedNumber(c)
	switch c.Target {
	case etcdpb.Compare_VALUE:
		order = bytes.Compare(kv.Value, c.GetValue())
	case etcdpb.Compare_VERSION:
		order = cmp.Compare(kv.Version, n)
	case etcdpb.Compare_CREATE:
		order = cmp.Compare(kv.CreateRevision, n)
	case etcdpb.Compare_MOD:
		order = cmp.Compare(kv.ModRevision, n)
	case etcdpb.Compare_LEASE:
		order = cmp.Compare(kv.Lease, n)
	}

	switch c.Result {
	case etcdpb.Compare_EQUAL:
		return order == 0
	case etcdpb.Compare_NOT_EQUAL:
		return order != 0
	case etcdpb.Compare_GREATER:
		return order > 0
	case etcdpb.Compare_LESS:
		return order < 0
	}
	return true
}

// read returns stored keys.
func (t *interpreter) read(tx *client.Tx, r keyRead) ([]*etcdpb.KeyValue, error) {
	if len(r.end) > 0 {
		from, to := t.server.keyspace.storedInterval(r.key, r.end)
		opts := []client.RangeOption{client.From(from), client.To(to)}
		if !r.needsValues {
			opts = append(opts, client.KeysOnly())
		}
		return t.collectKeys(tx.Range(opts...))
	}

	// Use a point read, because a transaction may read more single keys than ranges.
	get := t.client.Internal().Stat
	if r.needsValues {
		get = (*client.Tx).Get
	}
	return t.collectKeys(func(yield func(client.KeyValue, error) bool) {
		kv, err := get(tx, t.server.keyspace.storedKey(r.key))
		if !errors.Is(err, client.ErrNotFound) {
			yield(kv, err)
		}
	})
}

// collectKeys returns all keys of a range, and reserves memory for them.
func (t *interpreter) collectKeys(keys iter.Seq2[client.KeyValue, error]) (kvs []*etcdpb.KeyValue, err error) {
	for kv, err := range keys {
		if err != nil {
			return nil, err
		}
		if err := responseOf(t.ctx).addKey(&kv); err != nil {
			return nil, err
		}
		kvs = append(kvs, t.server.keyspace.toEtcdKeyValue(&kv))
	}
	return kvs, nil
}

// readCurrent returns keys with the transaction's pending writes applied.
func (t *interpreter) readCurrent(r keyRead) ([]*etcdpb.KeyValue, error) {
	before, err := t.read(t.snapshotReader, r)
	if err != nil || len(t.pendingWrites) == 0 {
		return before, err
	}

	keyspace := t.server.keyspace
	kvs := slices.DeleteFunc(before, func(kv *etcdpb.KeyValue) bool {
		_, ok := t.pendingWrites[keyspace.storedKey(kv.Key)]
		return ok
	})

	from, to := keyspace.storedInterval(r.key, r.end)
	for stored, kv := range t.pendingWrites {
		inRange := from <= stored && stored < to
		if kv == nil || !inRange {
			continue
		}
		copied := &etcdpb.KeyValue{
			Key:            kv.Key,
			Value:          kv.Value,
			Lease:          kv.Lease,
			CreateRevision: kv.CreateRevision,
			ModRevision:    kv.ModRevision,
			Version:        kv.Version,
		}
		kvs = append(kvs, copied)
		t.versionsToFinish = append(t.versionsToFinish, copied)
	}

	slices.SortFunc(kvs, func(a, b *etcdpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
	return kvs, nil
}

func (t *interpreter) evaluateRange(r *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	var kvs []*etcdpb.KeyValue
	var err error
	if r.Revision <= 0 {
		kvs, err = t.readCurrent(readOfRange(r))
	} else {
		kvs, err = t.readAtRevision(r)
	}
	if err != nil {
		return nil, err
	}

	resp := filterSortAndLimit(r, kvs)
	resp.Header = t.newHeader()
	return resp, nil
}

// readAtRevision returns the keys of a range at the revision in the request.
func (t *interpreter) readAtRevision(r *etcdpb.RangeRequest) ([]*etcdpb.KeyValue, error) {
	revs := t.stateBefore
	if r.Revision > int64(revs.revision) {
		var err error
		revs, err = t.server.keyspaceRevisions(t.ctx, t.client)
		if err != nil {
			return nil, err
		}
	}
	if err := revs.checkReadable(r.Revision); err != nil {
		return nil, err
	}
	return t.read(t.readerAt(r.Revision), readOfRange(r))
}

// readerAt returns the reader for a past revision.
func (t *interpreter) readerAt(revision int64) *client.Tx {
	if t.pastReaders[revision] == nil {
		t.pastReaders[revision] = t.client.Internal().ReadOnlyTx(t.ctx, uint64(revision))
	}
	return t.pastReaders[revision]
}

func (t *interpreter) evaluatePut(req *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	found, err := t.readCurrent(readOfPut(req))
	if err != nil {
		return nil, err
	}

	resp := &etcdpb.PutResponse{Header: t.newHeader()}
	kv := &etcdpb.KeyValue{
		Key:            req.Key,
		Value:          req.Value,
		Lease:          req.Lease,
		CreateRevision: pendingRevision,
		ModRevision:    pendingRevision,
		Version:        1,
	}
	if len(found) > 0 {
		prev := found[0]
		kv.CreateRevision = prev.CreateRevision
		kv.Version = prev.Version + 1
		if req.IgnoreValue {
			kv.Value = prev.Value
		}
		if req.IgnoreLease {
			kv.Lease = prev.Lease
		}
		if req.PrevKv {
			resp.PrevKv = prev
		}
	} else if req.IgnoreValue || req.IgnoreLease {
		return nil, errKeyNotFound
	}

	t.pendingWrites[t.server.keyspace.storedKey(req.Key)] = kv
	return resp, nil
}

func (t *interpreter) evaluateDelete(r *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	kvs, err := t.readCurrent(readOfDelete(r))
	if err != nil {
		return nil, err
	}
	for _, kv := range kvs {
		t.pendingWrites[t.server.keyspace.storedKey(kv.Key)] = nil
	}

	resp := &etcdpb.DeleteRangeResponse{Header: t.newHeader(), Deleted: int64(len(kvs))}
	if r.PrevKv {
		resp.PrevKvs = kvs
	}
	return resp, nil
}
