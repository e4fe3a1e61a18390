package etcd

import (
	"maps"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// As in etcd, the comparisons of a nested transaction do not see the writes of the outer one. So however many operations there are, the
// interpreter reads once for the comparisons of each level of nesting, and once for the operations in the branches that these choose.
// It reads nothing for the other branches, whose ranges could be of any size.

// keyRead is what a comparison or an operation reads: one key, or a range if it has an end.
type keyRead struct {
	key, end    []byte
	needsValues bool
}

func readOfCompare(c *etcdpb.Compare) keyRead {
	return keyRead{key: c.Key, end: c.RangeEnd, needsValues: c.Target == etcdpb.Compare_VALUE}
}

func readOfRange(r *etcdpb.RangeRequest) keyRead {
	return keyRead{key: r.Key, end: r.RangeEnd, needsValues: !r.CountOnly && !needsNoValues(r)}
}

func readOfPut(r *etcdpb.PutRequest) keyRead {
	return keyRead{key: r.Key, needsValues: r.PrevKv || r.IgnoreValue}
}

func readOfDelete(r *etcdpb.DeleteRangeRequest) keyRead {
	return keyRead{key: r.Key, end: r.RangeEnd, needsValues: r.PrevKv}
}

// addRead adds what interpreter.read is going to read.
func (s Keyspace) addRead(ahead *client.ReadAhead, r keyRead) {
	if len(r.end) == 0 {
		ahead.Key(s.storedKey(r.key), r.needsValues)
		return
	}
	from, to := s.storedInterval(r.key, r.end)
	ahead.Range(from, to, r.needsValues, 0 /* limit */)
}

// chooseBranches evaluates the comparisons of some transactions, and then of the ones that are nested in the chosen branches. It returns
// the operations of all chosen branches.
func (t *interpreter) chooseBranches(txns ...*etcdpb.TxnRequest) (chosen []*etcdpb.RequestOp, _ error) {
	ahead := t.client.Internal().ReadAhead(t.snapshotReader)
	for _, txn := range txns {
		for _, c := range txn.Compare {
			t.server.keyspace.addRead(ahead, readOfCompare(c))
		}
	}
	response := responseOf(t.ctx)
	if err := response.ReadAhead(response.copies, ahead); err != nil {
		return nil, err
	}

	var nested []*etcdpb.TxnRequest
	for _, txn := range txns {
		holds, err := t.evaluateCompares(txn.Compare)
		if err != nil {
			return nil, err
		}
		t.succeeded[txn] = holds
		for _, op := range t.branchOf(txn) {
			chosen = append(chosen, op)
			if inner := op.GetRequestTxn(); inner != nil {
				nested = append(nested, inner)
			}
		}
	}
	if len(nested) == 0 {
		return chosen, nil
	}
	deeper, err := t.chooseBranches(nested...)
	return append(chosen, deeper...), err
}

// evaluateCompares reports whether all comparisons hold.
func (t *interpreter) evaluateCompares(compares []*etcdpb.Compare) (bool, error) {
	for _, c := range compares {
		if holds, err := t.evaluateCompare(c); err != nil || !holds {
			return false, err
		}
	}
	return true, nil
}

// branchOf returns the operations that chooseBranches has chosen.
func (t *interpreter) branchOf(txn *etcdpb.TxnRequest) []*etcdpb.RequestOp {
	if t.succeeded[txn] {
		return txn.Success
	}
	return txn.Failure
}

// readOperationsAhead fetches the keys of the operations.
func (t *interpreter) readOperationsAhead(ops []*etcdpb.RequestOp) error {
	reads := make(map[*client.Tx]*client.ReadAhead)
	add := func(tx *client.Tx, r keyRead) {
		if reads[tx] == nil {
			reads[tx] = t.client.Internal().ReadAhead(tx)
		}
		t.server.keyspace.addRead(reads[tx], r)
	}

	for _, op := range ops {
		switch o := op.Request.(type) {
		case *etcdpb.RequestOp_RequestPut:
			add(t.snapshotReader, readOfPut(o.RequestPut))
		case *etcdpb.RequestOp_RequestDeleteRange:
			add(t.snapshotReader, readOfDelete(o.RequestDeleteRange))
		case *etcdpb.RequestOp_RequestRange:
			if revision := o.RequestRange.Revision; revision <= 0 {
				add(t.snapshotReader, readOfRange(o.RequestRange))
			} else if t.stateBefore.checkReadable(revision) == nil {
				add(t.readerAt(revision), readOfRange(o.RequestRange))
			}
		}
	}
	response := responseOf(t.ctx)
	return response.ReadAhead(response.copies, slices.Collect(maps.Values(reads))...)
}
