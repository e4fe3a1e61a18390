package etcd

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// maxTxnOps bounds the comparisons, and the operations of each branch, in a transaction. It is etcd's default. A nested
// transaction may use what the outer one leaves.
const maxTxnOps = 128

func checkRange(r *etcdpb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return errEmptyKey
	}
	_, order := etcdpb.RangeRequest_SortOrder_name[int32(r.SortOrder)]
	_, target := etcdpb.RangeRequest_SortTarget_name[int32(r.SortTarget)]
	if !order || !target {
		return errInvalidSort
	}
	return nil
}

func checkPut(r *etcdpb.PutRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return errEmptyKey
	case r.IgnoreValue && len(r.Value) > 0:
		return errValueGiven
	case r.IgnoreLease && r.Lease != 0:
		return errLeaseGiven
	}
	return nil
}

func checkDelete(r *etcdpb.DeleteRangeRequest) error {
	if len(r.GetKey()) == 0 {
		return errEmptyKey
	}
	return nil
}

// checkTxn checks a transaction with at most the given number of comparisons, and of operations in each branch.
func checkTxn(t *etcdpb.TxnRequest, most int) error {
	n := max(len(t.GetCompare()), len(t.GetSuccess()), len(t.GetFailure()))
	if n > most {
		return errTooManyOps
	}
	for _, c := range t.GetCompare() {
		if len(c.Key) == 0 {
			return errEmptyKey
		}
	}
	for _, branch := range [][]*etcdpb.RequestOp{t.GetSuccess(), t.GetFailure()} {
		for _, op := range branch {
			if err := checkOp(op, most-n); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *etcdpb.RequestOp, most int) error {
	switch o := op.GetRequest().(type) {
	case *etcdpb.RequestOp_RequestRange:
		return checkRange(o.RequestRange)
	case *etcdpb.RequestOp_RequestPut:
		return checkPut(o.RequestPut)
	case *etcdpb.RequestOp_RequestDeleteRange:
		return checkDelete(o.RequestDeleteRange)
	case *etcdpb.RequestOp_RequestTxn:
		return checkTxn(o.RequestTxn, most)
	default:
		return errKeyNotFound
	}
}

// writeSet has the keys that the operations of a branch may write.
type writeSet struct {
	puts    map[string]bool
	deleted []interval // sorted, and without overlaps
}

// interval is a range of stored keys: from is included, to is not.
type interval struct{ from, to string }

// checkWrites returns the keys that operations may write. Like etcd, it returns an error if a key is put twice, or is put
// and also deleted by another operation.
func (s Keyspace) checkWrites(ops []*etcdpb.RequestOp) (writeSet, error) {
	writes := writeSet{puts: make(map[string]bool)}
	for _, op := range ops {
		if d := op.GetRequestDeleteRange(); d != nil {
			from, to := s.storedInterval(d.Key, d.RangeEnd)
			writes.deleted = append(writes.deleted, interval{from, to})
		}
	}
	writes.deleted = mergeIntervals(writes.deleted)

	for _, op := range ops {
		t := op.GetRequestTxn()
		if t == nil {
			continue
		}
		success, err := s.checkWrites(t.Success)
		if err != nil {
			return writes, err
		}
		failure, err := s.checkWrites(t.Failure)
		if err != nil {
			return writes, err
		}

		for key := range failure.puts { // only one of the branches is executed
			success.puts[key] = true
		}
		for key := range success.puts {
			if err := writes.put(key); err != nil {
				return writes, err
			}
		}
		writes.deleted = mergeIntervals(slices.Concat(writes.deleted, success.deleted, failure.deleted))
	}

	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			if err := writes.put(s.storedKey(p.Key)); err != nil {
				return writes, err
			}
		}
	}
	return writes, nil
}

// put adds a key.
func (w *writeSet) put(key string) error {
	i, exact := slices.BinarySearchFunc(w.deleted, key, func(d interval, key string) int { return cmp.Compare(d.from, key) })
	if w.puts[key] || exact || (i > 0 && key < w.deleted[i-1].to) {
		return errDuplicateKey
	}
	w.puts[key] = true
	return nil
}

// mergeIntervals merges overlapping intervals, and sorts them.
func mergeIntervals(intervals []interval) []interval {
	slices.SortFunc(intervals, func(a, b interval) int { return cmp.Compare(a.from, b.from) })
	out := intervals[:0]
	for _, next := range intervals {
		switch last := len(out) - 1; {
		case next.from >= next.to:
		case last >= 0 && next.from < out[last].to:
			out[last].to = max(out[last].to, next.to)
		default:
			out = append(out, next)
		}
	}
	return out
}
