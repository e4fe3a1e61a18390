package etcd

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

type kvServer struct {
	etcdpb.UnimplementedKVServer
	*Server
	remaining remainingCounts
	readSlots *readSlots
}

// Put writes a key.
func (s *kvServer) Put(ctx context.Context, req *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	if err := checkPut(req); err != nil {
		return nil, err
	}
	if proto.Size(req) > MaxRequestBytes {
		return nil, errTooLarge
	}
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	// Keeping the current value or lease requires a read, and therefore a transaction.
	if req.IgnoreValue || req.IgnoreLease {
		op := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: req}}
		resp, err := s.executeTxn(ctx, c, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{op}})
		if err != nil {
			return nil, err
		}
		put := resp.Responses[0].GetResponsePut()
		put.Header = resp.Header
		return put, nil
	}

	lease, err := s.storedLeaseID(ctx, c, req.Lease)
	if err != nil {
		return nil, toEtcdError(err)
	}
	opts := []client.PutOption{client.WithLease(lease), client.AllowReserved()}
	if req.PrevKv {
		opts = append(opts, client.WithPrev())
		ctx = responseOf(ctx).Bind(ctx)
	}

	res, err := c.Put(ctx, s.keyspace.storedKey(req.Key), req.Value, opts...)
	if err == nil && res.Prev != nil {
		err = responseOf(ctx).addResults([]client.OpResult{{KV: res.Prev}}, true /* hasWritten */)
	}
	if err != nil {
		return nil, toEtcdError(err)
	}

	resp := &etcdpb.PutResponse{Header: s.header(res.Revision), PrevKv: s.keyspace.toEtcdKeyValue(res.Prev)}
	return resp, errorAfterWrite(s.setClientLeaseIDs(ctx, c, resp.PrevKv))
}

// DeleteRange deletes a key or a range in one transaction.
func (s *kvServer) DeleteRange(ctx context.Context, req *etcdpb.DeleteRangeRequest) (*etcdpb.DeleteRangeResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	op := &etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}
	resp, err := s.executeTxn(ctx, c, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{op}})
	if err != nil {
		return nil, err
	}
	deleted := resp.Responses[0].GetResponseDeleteRange()
	deleted.Header = resp.Header
	return deleted, nil
}
