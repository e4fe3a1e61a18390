package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/twophase"
)

// ListTxns implements kvdpb.KVServer.
func (s *kvService) ListTxns(ctx context.Context, req *kvdpb.ListTxnsRequest) (*kvdpb.ListTxnsResponse, error) {
	c := s.caller(ctx)
	r, err := s.route(c.RequireLogin(), req.Header, nil /* key */)
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	txns, err := r.Txns().List(ctx)
	if err != nil {
		return nil, s.statusError(err, r)
	}

	resp := &kvdpb.ListTxnsResponse{Header: s.responseHeader(r.ID())}
	for _, t := range txns {
		// Only operators see transactions on keys that they may not read, and those keys are omitted.
		keys := c.ReadableKeys(t.Keys)
		if len(keys) < len(t.Keys) && !c.HasClusterGrant(kvdpb.Grant_KIND_OPERATE) {
			continue
		}
		resp.Txns = append(resp.Txns, &kvdpb.TxnInfo{
			Id:       t.ID.String(),
			State:    txnStates[t.State],
			Anchor:   t.ID.AnchorShard,
			Others:   t.Others,
			Revision: t.Revision,
			SinceMs:  uint64(t.Age.Milliseconds()),
			Keys:     keys,
		})
	}
	return resp, nil
}

var txnStates = map[twophase.State]kvdpb.TxnInfo_State{
	twophase.Running:  kvdpb.TxnInfo_STATE_RUNNING,
	twophase.Prepared: kvdpb.TxnInfo_STATE_PREPARED,
	twophase.Decided:  kvdpb.TxnInfo_STATE_DECIDED,
}

// ResolveTxns implements kvdpb.KVServer.
func (s *kvService) ResolveTxns(ctx context.Context, req *kvdpb.ResolveTxnsRequest) (*kvdpb.ResolveTxnsResponse, error) {
	ids := make([]fsm.TxnID, len(req.Ids))
	for i, id := range req.Ids {
		var err error
		ids[i], err = fsm.ParseTxnID(id)
		if err != nil {
			return nil, s.statusError(apierr.Errorf(kvdpb.Reason_REASON_INVALID, "%v", err), nil)
		}
	}

	r, err := s.route(s.caller(ctx).RequireOperate(), req.Header, nil /* key */)
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	verdicts, err := r.Txns().ResolveNow(ctx, ids)
	if err != nil {
		return nil, s.statusError(err, r)
	}

	resp := &kvdpb.ResolveTxnsResponse{Header: s.responseHeader(r.ID())}
	for _, v := range verdicts {
		resp.Txns = append(resp.Txns, &kvdpb.ResolvedTxn{
			Id:        v.ID.String(),
			Running:   v.Running,
			Committed: v.Committed,
			Silent:    v.Unreachable,
			Revision:  v.Revision,
		})
	}
	return resp, nil
}
