package grpcapi

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/meta"
)

// recoveryService implements the Recovery gRPC service.
type recoveryService struct {
	kvdpb.UnimplementedRecoveryServer
	*service
}

var _ kvdpb.RecoveryServer = (*recoveryService)(nil)

// requireOperate checks for the operate grant against this node's local rules. A cluster that needs recovery may have no
// quorum to confirm that they are current.
func (s *recoveryService) requireOperate(ctx context.Context) authz.Permission {
	return s.auth.LocalCaller(ctx).RequireOperate()
}

// Inspect implements kvdpb.RecoveryServer.
func (s *recoveryService) Inspect(ctx context.Context, req *kvdpb.InspectRequest) (*kvdpb.Inspection, error) {
	if err := s.admitRequest(s.requireOperate(ctx), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}

	inspection := s.shardNode.Inspect(req.Plan)
	if r, ok := s.shardNode.Replica(shard.MetaShard); ok {
		// The notes are only advice, so a replica that cannot read them must not prevent the recovery.
		inspection.Archives, _ = meta.Archives(ctx, r.Store())
	}
	inspection.Header = s.responseHeader(0 /* shardID */)
	return inspection, nil
}

// Recover implements kvdpb.RecoveryServer.
func (s *recoveryService) Recover(ctx context.Context, req *kvdpb.RecoverRequest) (*kvdpb.RecoverResponse, error) {
	ctx, cancel := withRequestTimeout(ctx)
	defer cancel()
	if err := s.admitRequest(s.requireOperate(ctx), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}
	if err := s.shardNode.Recover(ctx, req.Plan, req.Nodes); err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.RecoverResponse{Header: s.responseHeader(0 /* shardID */)}, nil
}

// Plan implements kvdpb.RecoveryServer.
func (s *recoveryService) Plan(ctx context.Context, req *kvdpb.PlanRequest) (*kvdpb.PlanResponse, error) {
	if err := s.admitRequest(s.requireOperate(ctx), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}
	plan, err := shard.PlanRecovery(req.Nodes, time.Now())
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.PlanResponse{Header: s.responseHeader(0 /* shardID */), Plan: plan}, nil
}
