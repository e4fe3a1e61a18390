package grpcapi

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/meta"
)

// recoveryService implements the gRPC service Recovery.
type recoveryService struct {
	kvdpb.UnimplementedRecoveryServer
	*service
}

var _ kvdpb.RecoveryServer = (*recoveryService)(nil)

// RequireOperate is for operators by the rules that this node has. A cluster that needs a recovery may have no majority that
// could confirm newer ones.
func (s *recoveryService) requireOperate(ctx context.Context) authz.Permission {
	return s.auth.LocalCaller(ctx).RequireOperate()
}

// Inspect implements kvdpb.RecoveryServer.
func (s *recoveryService) Inspect(ctx context.Context, req *kvdpb.InspectRequest) (*kvdpb.Inspection, error) {
	if err := s.admitRequest(s.requireOperate(ctx), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}
	in := s.shardNode.Inspect(req.Plan)
	if r, ok := s.shardNode.Replica(shard.MetaShard); ok {
		// The notes are only advice, so a replica that cannot read them must not prevent the recovery.
		in.Archives, _ = meta.Archives(ctx, r.Store())
	}
	in.Header = s.responseHeader(0)
	return in, nil
}

// Recover implements kvdpb.RecoveryServer.
func (s *recoveryService) Recover(ctx context.Context, req *kvdpb.RecoverRequest) (*kvdpb.RecoverResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	err := s.admitRequest(s.requireOperate(ctx), req.Header)
	if err == nil {
		err = s.shardNode.Recover(ctx, req.Plan, req.Nodes)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.RecoverResponse{Header: s.responseHeader(0)}, nil
}

// Plan implements kvdpb.RecoveryServer.
func (s *recoveryService) Plan(ctx context.Context, req *kvdpb.PlanRequest) (*kvdpb.PlanResponse, error) {
	err := s.admitRequest(s.requireOperate(ctx), req.Header)
	var plan *kvdpb.RecoveryPlan
	if err == nil {
		plan, err = shard.PlanRecovery(req.Nodes, time.Now())
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.PlanResponse{Header: s.responseHeader(0), Plan: plan}, nil
}
