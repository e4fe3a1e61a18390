package grpcapi

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/planner"
)

// These methods of clusterService concern the cluster as a whole. Any node serves them, and package shard forwards them to
// the leader of the meta shard.

// GetState implements kvdpb.ClusterServer.
func (s *clusterService) GetState(ctx context.Context, req *kvdpb.GetStateRequest) (*kvdpb.GetStateResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireView(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	state, err := s.shardNode.ClusterState(ctx)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	if !s.caller(ctx).HasClusterGrant(kvdpb.Grant_KIND_OPERATE) {
		planner.HideKeys(state.Open)
	}
	return &kvdpb.GetStateResponse{Header: s.responseHeader(0 /* shardID */), State: state}, nil
}

// SetWish implements kvdpb.ClusterServer.
func (s *clusterService) SetWish(ctx context.Context, req *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	if len(req.Nodes) == 0 {
		err = apierr.Errorf(kvdpb.Reason_REASON_INVALID, "the request specifies no node")
		return nil, s.statusError(err, nil)
	}

	work, err := s.shardNode.SetDesiredState(ctx, req.Nodes, req.State, req.DryRun)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetWishResponse{Header: s.responseHeader(0 /* shardID */), Work: work}, nil
}

// SetPolicy implements kvdpb.ClusterServer.
func (s *clusterService) SetPolicy(ctx context.Context, req *kvdpb.SetPolicyRequest) (*kvdpb.SetPolicyResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	applyChange := func(p *kvdpb.Policy) {
		change := cmp.Or(req.Change, new(kvdpb.PolicyChange))
		setIfPresent(&p.Replicas, change.Replicas)
		setIfPresent(&p.HealAfterMs, change.HealAfterMs)
		setIfPresent(&p.Steps, change.Steps)
		setIfPresent(&p.Paused, change.Paused)
		setIfPresent(&p.AskToJoin, change.AskToJoin)
		setIfPresent(&p.AutoShards, change.AutoShards)
	}
	state, err := s.shardNode.SetPolicy(ctx, applyChange, req.DryRun)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetPolicyResponse{Header: s.responseHeader(0 /* shardID */), Policy: state.Policy, Work: state.Open}, nil
}

// setIfPresent copies *value to *field unless value is nil.
func setIfPresent[T any](field, value *T) {
	if value != nil {
		*field = *value
	}
}

// FinishUpgrade implements kvdpb.ClusterServer.
func (s *clusterService) FinishUpgrade(ctx context.Context, req *kvdpb.FinishUpgradeRequest) (*kvdpb.FinishUpgradeResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	reached, err := s.shardNode.FinishUpgrade(ctx, req.Without...)
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	// This node may not have the new map yet.
	level := max(reached, s.shardNode.Map().FeatureLevel)
	return &kvdpb.FinishUpgradeResponse{Header: s.responseHeader(0 /* shardID */), FeatureLevel: level}, nil
}

// CreateSpace implements kvdpb.ClusterServer.
func (s *clusterService) CreateSpace(ctx context.Context, req *kvdpb.CreateSpaceRequest) (*kvdpb.CreateSpaceResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	keyspace, err := s.shardNode.CreateKeyspace(ctx, req.Name, req.Shard)
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.CreateSpaceResponse{
		Header: s.responseHeader(0 /* shardID */),
		Space:  keyspace,
		Shard:  s.shardNode.Map().ShardOfKey([]byte(keyspace.Tag)),
	}, nil
}

// SetShards implements kvdpb.ClusterServer.
func (s *clusterService) SetShards(ctx context.Context, req *kvdpb.SetShardsRequest) (*kvdpb.SetShardsResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err != nil {
		return nil, s.statusError(err, nil)
	}

	added, work, err := s.shardNode.SetShards(ctx, &peerpb.ShardChange{
		Add:       req.Add,
		Remove:    req.Remove,
		Rebalance: req.Rebalance,
		DryRun:    req.DryRun,
		Request:   req.Request,
	})
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetShardsResponse{Header: s.responseHeader(0 /* shardID */), Added: added, Work: work}, nil
}

// beginRequest admits a request and bounds its duration. The caller must call the cancel function even on error.
func (s *clusterService) beginRequest(
	ctx context.Context, perm authz.Permission, h *kvdpb.Header,
) (context.Context, context.CancelFunc, error) {
	ctx, cancel := withRequestTimeout(ctx)
	return ctx, cancel, s.admitRequest(perm, h)
}
