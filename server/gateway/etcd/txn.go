package etcd

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// An etcd transaction can express more than a native kvd transaction, so it takes the cheapest of three paths:
//
//  1. A transaction that consists of one read may run as a plain Range (asSingleRead).
//  2. Most others are flattened into one native transaction (flattenTxn). Each etcd operation becomes one or two native
//     operations and a decoder for their results. For example, a range delete with prev_kv becomes a range read and a
//     range delete, and its decoder combines both results into one response.
//  3. The rest, such as nested transactions, are evaluated in the gateway: see interpret.go.
//
// On the second path, the results may not fit into the native response. A read-only transaction then falls back to the third
// path. One with writes has already committed and must not run again, so its response is reconstructed from the history.

// Txn executes a transaction.
func (s *kvServer) Txn(ctx context.Context, req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	if r := asSingleRead(req); r != nil {
		resp, err := s.Range(ctx, r)
		if err != nil {
			return nil, err
		}
		txn := &etcdpb.TxnResponse{Header: resp.Header, Succeeded: true}
		resp.Header = &etcdpb.ResponseHeader{Revision: txn.Header.Revision}
		txn.Responses = []*etcdpb.ResponseOp{rangeResponseOp(resp)}
		return txn, nil
	}

	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}
	return s.executeTxn(ctx, c, req)
}

// asSingleRead returns the transaction's only operation if it reads a single key, or any range at a past revision, and nil
// otherwise. clientv3's concurrency.STM reads with such transactions. Running them as plain reads lets the client batch
// them.
func asSingleRead(req *etcdpb.TxnRequest) *etcdpb.RangeRequest {
	if len(req.Compare) > 0 || len(req.Success) != 1 || len(req.Failure) > 0 {
		return nil
	}

	r := req.Success[0].GetRequestRange()
	if r == nil {
		return nil
	}
	if len(r.RangeEnd) == 0 || r.Revision > 0 {
		return r
	}
	return nil
}

// executeTxn checks and executes a transaction.
func (s *Server) executeTxn(ctx context.Context, c *client.Client, req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	if proto.Size(req) > MaxRequestBytes {
		return nil, errTooLarge
	}
	if err := checkTxn(req, maxTxnOps); err != nil {
		return nil, err
	}
	for _, ops := range [][]*etcdpb.RequestOp{req.Success, req.Failure} {
		if _, err := s.keyspace.checkWrites(ops); err != nil {
			return nil, err
		}
	}

	if err := s.setStoredLeaseIDs(ctx, c, req); err != nil {
		return nil, toEtcdError(err)
	}
	resp, err := s.executeCheckedTxn(responseOf(ctx).Bind(ctx), c, req)
	if err != nil {
		return nil, err
	}

	err = s.setClientLeaseIDs(ctx, c, keyValuesInResponse(resp)...)
	if hasWritten(req, resp.Succeeded) {
		err = errorAfterWrite(err)
	}
	return resp, toEtcdError(err)
}

// executeCheckedTxn executes a validated transaction: natively if it can be flattened, and with the interpreter otherwise.
func (s *Server) executeCheckedTxn(ctx context.Context, c *client.Client, req *etcdpb.TxnRequest) (*etcdpb.TxnResponse, error) {
	flat := flattenTxn(s.keyspace, req)
	if flat == nil {
		return s.interpretTxn(ctx, c, req)
	}

	var res client.TxnResult
	response := responseOf(ctx)
	err := response.Collect(ctx, func() error {
		attempt, err := c.Txn(ctx, flat.txn)
		if err != nil {
			return err
		}
		if err := response.addResults(attempt.Results, hasWritten(req, attempt.Succeeded)); err != nil {
			return err
		}
		res = attempt
		return nil
	})
	if err != nil {
		return nil, toEtcdError(err)
	}

	resp, err := flat.toResponse(res)
	switch {
	case errors.Is(err, errIncompleteRead) && flat.hasWrites:
		return s.reconstructResponse(ctx, c, req, res.Revision)
	case errors.Is(err, errIncompleteRead):
		return s.interpretTxn(ctx, c, req)
	case err != nil && hasWritten(req, res.Succeeded):
		return nil, errorAfterWrite(err)
	case err != nil:
		return nil, toEtcdError(err)
	}
	resp.Header = s.header(res.Revision)
	return resp, nil
}

// hasWritten reports whether the executed branch of a transaction has operations other than reads.
func hasWritten(req *etcdpb.TxnRequest, succeeded bool) bool {
	branch := req.Failure
	if succeeded {
		branch = req.Success
	}
	return mayWrite(branch)
}

// mayWrite reports whether there is a put or a delete among the operations, or in their nested transactions.
func mayWrite(ops []*etcdpb.RequestOp) bool {
	return slices.ContainsFunc(ops, func(op *etcdpb.RequestOp) bool {
		if nested := op.GetRequestTxn(); nested != nil {
			return mayWrite(nested.Success) || mayWrite(nested.Failure)
		}
		return op.GetRequestRange() == nil
	})
}

// errIncompleteRead means that the native response could not hold all the keys that the transaction read.
var errIncompleteRead = errors.New("the response does not have all keys")

// flatTxn is an etcd transaction translated to a single native transaction.
type flatTxn struct {
	keyspace                   Keyspace
	txn                        client.Txn
	thenDecoders, elseDecoders []resultDecoder
	hasWrites                  bool
	rangeCount                 int // number of operations on ranges
}

// resultDecoder builds the response to one etcd operation from the leading native results, and returns the remaining
// results.
type resultDecoder func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error)

// flattenTxn translates req to a native transaction. It returns nil if that is not possible.
func flattenTxn(s Keyspace, req *etcdpb.TxnRequest) *flatTxn {
	f := &flatTxn{keyspace: s}
	for _, c := range req.Compare {
		compare, ok := s.toClientCompare(c)
		if !ok {
			return nil
		}
		f.txn.If = append(f.txn.If, compare)
	}

	if !f.addBranch(req.Success, &f.txn.Then, &f.thenDecoders) {
		return nil
	}
	if !f.addBranch(req.Failure, &f.txn.Else, &f.elseDecoders) {
		return nil
	}

	isEmpty := len(f.txn.If)+len(f.txn.Then)+len(f.txn.Else) == 0
	if f.rangeCount > client.MaxTxnRanges || isEmpty {
		return nil
	}
	return f
}

var relations = map[etcdpb.Compare_CompareResult]client.Relation{
	etcdpb.Compare_EQUAL:     client.Equal,
	etcdpb.Compare_NOT_EQUAL: client.NotEqual,
	etcdpb.Compare_LESS:      client.Less,
	etcdpb.Compare_GREATER:   client.Greater,
}

// toClientCompare converts an etcd comparison. It returns false if there is no native equivalent.
func (s Keyspace) toClientCompare(c *etcdpb.Compare) (client.Compare, bool) {
	relation, ok := relations[c.Result]
	key := s.storedKey(c.Key)
	n := comparedNumber(c)
	supported := ok && len(c.RangeEnd) == 0 && n >= 0
	if !supported {
		return client.Compare{}, false
	}

	switch c.Target {
	case etcdpb.Compare_VALUE:
		return client.IfValue(key, relation, c.GetValue()), true
	case etcdpb.Compare_VERSION:
		return client.IfVersion(key, relation, uint64(n)), true
	case etcdpb.Compare_CREATE:
		return client.IfCreateRevision(key, relation, uint64(n)), true
	case etcdpb.Compare_MOD:
		return client.IfModRevision(key, relation, uint64(n)), true
	case etcdpb.Compare_LEASE:
		return client.IfLease(key, relation, uint64(n)), true
	default:
		return client.Compare{}, false
	}
}

// comparedNumber returns the numeric operand of a comparison, or 0 for a value comparison.
func comparedNumber(c *etcdpb.Compare) int64 {
	switch c.Target {
	case etcdpb.Compare_VERSION:
		return c.GetVersion()
	case etcdpb.Compare_CREATE:
		return c.GetCreateRevision()
	case etcdpb.Compare_MOD:
		return c.GetModRevision()
	case etcdpb.Compare_LEASE:
		return c.GetLease()
	default:
		return 0
	}
}

// addBranch adds the operations of a branch. It returns false if kvd cannot execute them directly.
func (f *flatTxn) addBranch(ops []*etcdpb.RequestOp, branch *[]client.Op, decoders *[]resultDecoder) bool {
	var deleted []interval
	for _, op := range ops {
		var converted []client.Op
		var decoder resultDecoder
		switch o := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			converted, decoder = f.convertRange(o.RequestRange)
		case *etcdpb.RequestOp_RequestPut:
			f.hasWrites = true
			converted, decoder = f.convertPut(o.RequestPut)
		case *etcdpb.RequestOp_RequestDeleteRange:
			f.hasWrites = true
			from, to := f.keyspace.storedInterval(o.RequestDeleteRange.Key, o.RequestDeleteRange.RangeEnd)
			if from < to {
				deleted = append(deleted, interval{from, to})
			}
			converted, decoder = f.convertDelete(o.RequestDeleteRange)
		}

		if converted == nil {
			return false
		}
		*branch = append(*branch, converted...)
		*decoders = append(*decoders, decoder)
	}

	// A native transaction cannot delete a key twice, so the deleted ranges must not overlap.
	merged := mergeIntervals(slices.Clone(deleted))
	return len(merged) == len(deleted)
}

// convertPut returns the native operations for a put and their decoder, or nil if the put must be interpreted.
func (f *flatTxn) convertPut(r *etcdpb.PutRequest) ([]client.Op, resultDecoder) {
	if r.IgnoreValue || r.IgnoreLease {
		return nil, nil
	}
	opts := []client.PutOption{client.WithLease(uint64(r.Lease)), client.AllowReserved()}
	if r.PrevKv {
		opts = append(opts, client.WithPrev())
	}
	ops := []client.Op{client.OpPut(f.keyspace.storedKey(r.Key), r.Value, opts...)}

	return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
		resp := &etcdpb.PutResponse{
			Header: &etcdpb.ResponseHeader{Revision: revision},
			PrevKv: f.keyspace.toEtcdKeyValue(results[0].KV),
		}
		op := &etcdpb.ResponseOp{Response: &etcdpb.ResponseOp_ResponsePut{ResponsePut: resp}}
		return op, results[1:], results[0].Err
	}
}

func (f *flatTxn) convertDelete(r *etcdpb.DeleteRangeRequest) ([]client.Op, resultDecoder) {
	if len(r.RangeEnd) == 0 {
		var opts []client.DeleteOption
		if r.PrevKv {
			opts = append(opts, client.WithPrev())
		}
		ops := []client.Op{client.OpDelete(f.keyspace.storedKey(r.Key), opts...)}

		return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
			resp := &etcdpb.DeleteRangeResponse{
				Header:  &etcdpb.ResponseHeader{Revision: revision},
				Deleted: int64(results[0].Count),
			}
			if results[0].KV != nil {
				resp.PrevKvs = []*etcdpb.KeyValue{f.keyspace.toEtcdKeyValue(results[0].KV)}
			}
			return deleteResponseOp(resp), results[1:], results[0].Err
		}
	}

	from, to := f.keyspace.storedInterval(r.Key, r.RangeEnd)
	var ops []client.Op
	if r.PrevKv {
		ops = append(ops, client.OpRange(client.From(from), client.To(to)))
	}
	ops = append(ops, client.OpDeleteRange(client.From(from), client.To(to)))
	f.rangeCount += len(ops)

	return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
		resp := &etcdpb.DeleteRangeResponse{Header: &etcdpb.ResponseHeader{Revision: revision}}
		var err error
		if r.PrevKv {
			resp.PrevKvs, err = f.keyspace.completeRange(results[0])
			results = results[1:]
		}
		resp.Deleted = int64(results[0].Count)
		return deleteResponseOp(resp), results[1:], errors.Join(err, results[0].Err)
	}
}

func (f *flatTxn) convertRange(r *etcdpb.RangeRequest) ([]client.Op, resultDecoder) {
	if r.Revision > 0 {
		return nil, nil
	}
	isLimitedRange := r.Limit > 0 && len(r.RangeEnd) > 0
	if isLimitedRange && !r.CountOnly {
		switch {
		case !isSorted(r) && !isFiltered(r):
			return f.convertLimitedRange(r)
		case r.Limit > 1:
			// Sorting and filtering need all keys. If they did not fit in the response, the transaction would already have been
			// executed, and it would be too late to interpret it.
			return nil, nil
		}
	}

	toResponseOp := func(resp *etcdpb.RangeResponse, revision int64) *etcdpb.ResponseOp {
		resp.Header = &etcdpb.ResponseHeader{Revision: revision}
		return rangeResponseOp(resp)
	}
	if len(r.RangeEnd) == 0 {
		ops := []client.Op{client.OpGet(f.keyspace.storedKey(r.Key))}
		return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
			var kvs []*etcdpb.KeyValue
			if results[0].KV != nil {
				kvs = append(kvs, f.keyspace.toEtcdKeyValue(results[0].KV))
			}
			return toResponseOp(filterSortAndLimit(r, kvs), revision), results[1:], results[0].Err
		}
	}

	f.rangeCount++
	from, to := f.keyspace.storedInterval(r.Key, r.RangeEnd)
	if r.CountOnly {
		ops := []client.Op{client.OpCount(client.From(from), client.To(to))}
		return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
			resp := &etcdpb.RangeResponse{Count: int64(results[0].Count)}
			return toResponseOp(resp, revision), results[1:], results[0].Err
		}
	}

	opts := []client.RangeOption{client.From(from), client.To(to), client.NoCopy()}
	if needsNoValues(r) {
		opts = append(opts, client.KeysOnly())
	}
	ops := []client.Op{client.OpRange(opts...)}
	return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
		kvs, err := f.keyspace.completeRange(results[0])
		return toResponseOp(filterSortAndLimit(r, kvs), revision), results[1:], err
	}
}

// completeRange returns the keys in the result of a read without a limit.
func (s Keyspace) completeRange(res client.OpResult) ([]*etcdpb.KeyValue, error) {
	if res.Err == nil && res.More {
		return nil, errIncompleteRead
	}
	return s.toEtcdKeyValues(res.KVs), res.Err
}

// toResponse returns the response without its header.
func (f *flatTxn) toResponse(res client.TxnResult) (*etcdpb.TxnResponse, error) {
	resp := &etcdpb.TxnResponse{Succeeded: res.Succeeded}
	decoders := f.thenDecoders
	results := res.Results
	if !res.Succeeded {
		decoders = f.elseDecoders
	}

	for _, decode := range decoders {
		op, rest, err := decode(results, int64(res.Revision))
		if errors.Is(err, client.ErrAnswerLost) {
			err = errIncompleteRead
		}
		if err != nil {
			return nil, err
		}
		resp.Responses = append(resp.Responses, op)
		results = rest
	}
	return resp, nil
}

// convertLimitedRange is convertRange for a range with a limit. The response includes the total key count, so the
// transaction both reads and counts the range.
func (f *flatTxn) convertLimitedRange(r *etcdpb.RangeRequest) ([]client.Op, resultDecoder) {
	from, to := f.keyspace.storedInterval(r.Key, r.RangeEnd)
	opts := []client.RangeOption{client.From(from), client.To(to), client.NoCopy(), client.Limit(int(r.Limit))}
	if needsNoValues(r) {
		opts = append(opts, client.KeysOnly())
	}
	f.rangeCount += 2
	ops := []client.Op{client.OpRange(opts...), client.OpCount(client.From(from), client.To(to))}

	return ops, func(results []client.OpResult, revision int64) (*etcdpb.ResponseOp, []client.OpResult, error) {
		page, count := results[0], results[1]
		if page.More && int64(len(page.KVs)) < r.Limit {
			return nil, nil, errIncompleteRead
		}
		resp := &etcdpb.RangeResponse{
			Header: &etcdpb.ResponseHeader{Revision: revision},
			More:   page.More,
			Count:  int64(count.Count),
			Kvs:    f.keyspace.toEtcdKeyValues(page.KVs),
		}
		return rangeResponseOp(resp), results[2:], cmp.Or(page.Err, count.Err)
	}
}

func rangeResponseOp(resp *etcdpb.RangeResponse) *etcdpb.ResponseOp {
	return &etcdpb.ResponseOp{Response: &etcdpb.ResponseOp_ResponseRange{ResponseRange: resp}}
}

func deleteResponseOp(resp *etcdpb.DeleteRangeResponse) *etcdpb.ResponseOp {
	return &etcdpb.ResponseOp{Response: &etcdpb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: resp}}
}
