package etcd

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// maxTxnOps bounds the number of comparisons in a transaction, and of operations in each branch. It is etcd's default. A
// nested transaction gets the remainder of its parent's limit.
const maxTxnOps = 128

func checkRange(r *etcdpb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return errEmptyKey
	}
	_, validOrder := etcdpb.RangeRequest_SortOrder_name[int32(r.SortOrder)]
	_, validTarget := etcdpb.RangeRequest_SortTarget_name[int32(r.SortTarget)]
	if !validOrder || !validTarget {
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

// checkTxn validates a transaction. It allows at most maxOps comparisons, and maxOps operations in each branch.
func checkTxn(t *etcdpb.TxnRequest, maxOps int) error {
	n := max(len(t.GetCompare()), len(t.GetSuccess()), len(t.GetFailure()))
	if n > maxOps {
		return errTooManyOps
	}

	for _, c := range t.GetCompare() {
		if len(c.Key) == 0 {
			return errEmptyKey
		}
	}
	for _, branch := range [][]*etcdpb.RequestOp{t.GetSuccess(), t.GetFailure()} {
		for _, op := range branch {
			if err := checkOp(op, maxOps-n); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *etcdpb.RequestOp, maxOps int) error {
	switch o := op.GetRequest().(type) {
	case *etcdpb.RequestOp_RequestRange:
		return checkRange(o.RequestRange)
	case *etcdpb.RequestOp_RequestPut:
		return checkPut(o.RequestPut)
	case *etcdpb.RequestOp_RequestDeleteRange:
		return checkDelete(o.RequestDeleteRange)
	case *etcdpb.RequestOp_RequestTxn:
		return checkTxn(o.RequestTxn, maxOps)
	default:
		return errKeyNotFound
	}
}

// writeSet holds the keys that the operations of a branch may write.
type writeSet struct {
	puts    map[string]bool
	deleted []interval // sorted, and without overlaps
}

// interval is the range [from, to) of stored keys.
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
		nested := op.GetRequestTxn()
		if nested == nil {
			continue
		}
		success, err := s.checkWrites(nested.Success)
		if err != nil {
			return writes, err
		}
		failure, err := s.checkWrites(nested.Failure)
		if err != nil {
			return writes, err
		}

		// Only one branch is executed, so both may put the same key.
		for key := range failure.puts {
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

// put adds a key to the set. It returns errDuplicateKey if the set already puts or deletes the key.
func (w *writeSet) put(key string) error {
	i, startsInterval := slices.BinarySearchFunc(w.deleted, key, func(d interval, key string) int {
		return cmp.Compare(d.from, key)
	})
	insideInterval := i > 0 && key < w.deleted[i-1].to
	isDeleted := startsInterval || insideInterval
	if w.puts[key] || isDeleted {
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
		if next.from >= next.to {
			continue // empty interval
		}
		last := len(out) - 1
		if last >= 0 && next.from < out[last].to {
			out[last].to = max(out[last].to, next.to)
		} else {
			out = append(out, next)
		}
	}
	return out
}
