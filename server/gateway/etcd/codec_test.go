package etcd

import (
	"errors"
	"testing"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// nestedTxn returns a transaction with the given number of nested levels.
func nestedTxn(levels int) *etcdpb.TxnRequest {
	txn := &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{
		Key: []byte("key"), Value: make([]byte, maxSafeNestingBytes),
	}}}}}
	for range levels {
		txn = &etcdpb.TxnRequest{Failure: []*etcdpb.RequestOp{{Request: &etcdpb.RequestOp_RequestTxn{RequestTxn: txn}}}}
	}
	return txn
}

// TestDeepTransactions: a transaction that needs too much stack is refused before it is decoded.
func TestDeepTransactions(t *testing.T) {
	c := codec{}
	for levels, want := range map[int]error{0: nil, maxTxnOps: nil, maxTxnOps + 1: errTooDeep, 20_000: errTooDeep} {
		data, err := c.Marshal(nestedTxn(levels))
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Unmarshal(data, new(etcdpb.TxnRequest)); !errors.Is(err, want) {
			t.Errorf("%d levels: %v, want %v", levels, err, want)
		}
		data.Free()
	}
}
