package etcd

import (
	"maps"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// As in etcd, the comparisons of a nested transaction do not see the writes of the outer one. So the interpreter can read in two steps,
// however many operations there are and however deeply they are nested: first for all comparisons, and then for the operations in the
// branches that these choose.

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

// forEachTxn visits a transaction, and then those that are nested in its operations. visit returns the operations to look at.
func forEachTxn(req *etcdpb.TxnRequest, visit func(*etcdpb.TxnRequest) []*etcdpb.RequestOp) {
	for _, op := range visit(req) {
		if nested := op.GetRequestTxn(); nested != nil {
			forEachTxn(nested, visit)
		}
	}
}

// chooseBranches evaluates the comparisons of a transaction, and of those that are nested in the chosen branches.
func (t *interpreter) chooseBranches(req *etcdpb.TxnRequest) error {
	ahead := t.client.Internal().ReadAhead(t.snapshotReader)
	forEachTxn(req, func(txn *etcdpb.TxnRequest) []*etcdpb.RequestOp {
		for _, c := range txn.Compare {
			t.server.keyspace.addRead(ahead, readOfCompare(c))
		}
		return slices.Concat(txn.Success, txn.Failure)
	})
	response := responseOf(t.ctx)
	err := response.ReadAhead(response.copies, ahead)

	forEachTxn(req, func(txn *etcdpb.TxnRequest) []*etcdpb.RequestOp {
		holds := err == nil
		for i := 0; holds && i < len(txn.Compare); i++ {
			holds, err = t.evaluateCompare(txn.Compare[i])
		}
		t.succeeded[txn] = holds
		return t.branchOf(txn)
	})
	return err
}

// branchOf returns the operations that chooseBranches has chosen.
func (t *interpreter) branchOf(txn *etcdpb.TxnRequest) []*etcdpb.RequestOp {
	if t.succeeded[txn] {
		return txn.Success
	}
	return txn.Failure
}

// readOperationsAhead fetches the keys of the operations in the chosen branches.
func (t *interpreter) readOperationsAhead(req *etcdpb.TxnRequest) error {
	reads := make(map[*client.Tx]*client.ReadAhead)
	add := func(tx *client.Tx, r keyRead) {
		if reads[tx] == nil {
			reads[tx] = t.client.Internal().ReadAhead(tx)
		}
		t.server.keyspace.addRead(reads[tx], r)
	}

	forEachTxn(req, func(txn *etcdpb.TxnRequest) []*etcdpb.RequestOp {
		for _, op := range t.branchOf(txn) {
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
		return t.branchOf(txn)
	})
	response := responseOf(t.ctx)
	return response.ReadAhead(response.copies, slices.Collect(maps.Values(reads))...)
}
