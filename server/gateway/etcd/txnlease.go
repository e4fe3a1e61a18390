package etcd

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// setStoredLeaseIDs translates the lease IDs in a transaction to kvd lease IDs, in place. The ID of a missing lease is
// left unchanged, so a put that uses it is rejected when it executes.
func (s *Server) setStoredLeaseIDs(ctx context.Context, c *client.Client, txn *etcdpb.TxnRequest) error {
	toStoredID := func(id int64) (int64, error) {
		lease, err := s.storedLeaseID(ctx, c, id)
		if errors.Is(err, errLeaseNotFound) {
			return id, nil
		}
		return int64(lease), err
	}

	for _, compare := range txn.Compare {
		if l, ok := compare.TargetUnion.(*etcdpb.Compare_Lease); ok {
			var err error
			l.Lease, err = toStoredID(l.Lease)
			if err != nil {
				return err
			}
		}
	}

	for _, ops := range [][]*etcdpb.RequestOp{txn.Success, txn.Failure} {
		for _, op := range ops {
			var err error
			switch o := op.Request.(type) {
			case *etcdpb.RequestOp_RequestPut:
				o.RequestPut.Lease, err = toStoredID(o.RequestPut.Lease)
			case *etcdpb.RequestOp_RequestTxn:
				err = s.setStoredLeaseIDs(ctx, c, o.RequestTxn)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// keyValuesInResponse returns all versions of keys in a response.
func keyValuesInResponse(resp *etcdpb.TxnResponse) (kvs []*etcdpb.KeyValue) {
	for _, op := range resp.Responses {
		switch o := op.Response.(type) {
		case *etcdpb.ResponseOp_ResponseRange:
			kvs = append(kvs, o.ResponseRange.Kvs...)
		case *etcdpb.ResponseOp_ResponsePut:
			kvs = append(kvs, o.ResponsePut.PrevKv)
		case *etcdpb.ResponseOp_ResponseDeleteRange:
			kvs = append(kvs, o.ResponseDeleteRange.PrevKvs...)
		case *etcdpb.ResponseOp_ResponseTxn:
			kvs = append(kvs, keyValuesInResponse(o.ResponseTxn)...)
		}
	}
	return kvs
}
