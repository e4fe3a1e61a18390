package etcd

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// setStoredLeaseIDs translates the lease IDs in a transaction to kvd lease IDs, in place. The ID of a missing lease is
// left unchanged, so a put that uses it is rejected when it executes.
func (s *Server) setStoredLeaseIDs(ctx context.Context, c *client.Client, req *etcdpb.TxnRequest) error {
	ids := s.leaseIDsToTranslate(req)
	records, err := s.readLeaseRecords(ctx, c, chosenToStoredPrefix, ids)
	if err != nil {
		return err
	}
	for _, id := range ids {
		if record := records[*id]; record.Lease != 0 {
			stored, err := parseLeaseRecord(&record)
			if err != nil {
				return err
			}
			*id = int64(stored)
		}
	}
	return nil
}

// leaseIDsToTranslate returns the fields with lease IDs that a client has chosen, in both branches and at any depth.
func (s *Server) leaseIDsToTranslate(req *etcdpb.TxnRequest) (ids []*int64) {
	for _, compare := range req.Compare {
		if l, ok := compare.TargetUnion.(*etcdpb.Compare_Lease); ok && s.keyspace.needsTranslation(l.Lease) {
			ids = append(ids, &l.Lease)
		}
	}
	for _, op := range slices.Concat(req.Success, req.Failure) {
		if nested := op.GetRequestTxn(); nested != nil {
			ids = append(ids, s.leaseIDsToTranslate(nested)...)
		} else if put := op.GetRequestPut(); s.keyspace.needsTranslation(put.GetLease()) {
			ids = append(ids, &put.Lease)
		}
	}
	return ids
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
