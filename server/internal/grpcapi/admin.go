package grpcapi

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/planner"
)

// These methods of clusterService concern the cluster as a whole. Any node serves them, and package shard forwards them to
// the leader of the meta shard.

// GetState implements kvdpb.ClusterServer.
func (s *clusterService) GetState(ctx context.Context, req *kvdpb.GetStateRequest) (*kvdpb.GetStateResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireView(), req.Header)
	defer cancel()
	var state *kvdpb.ClusterState
	if err == nil {
		state, err = s.shardNode.ClusterState(ctx)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	if !s.caller(ctx).HasClusterGrant(kvdpb.Grant_KIND_OPERATE) {
		planner.HideKeys(state.Open)
	}
	return &kvdpb.GetStateResponse{Header: s.responseHeader(0), State: state}, nil
}

// SetWish implements kvdpb.ClusterServer.
func (s *clusterService) SetWish(ctx context.Context, req *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err == nil && len(req.Nodes) == 0 {
		err = apierr.Errorf(kvdpb.Reason_REASON_INVALID, "the request specifies no node")
	}
	var work []*kvdpb.OpenWork
	if err == nil {
		work, err = s.shardNode.SetDesiredState(ctx, req.Nodes, req.State, req.DryRun)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetWishResponse{Header: s.responseHeader(0), Work: work}, nil
}

// SetPolicy implements kvdpb.ClusterServer.
func (s *clusterService) SetPolicy(ctx context.Context, req *kvdpb.SetPolicyRequest) (*kvdpb.SetPolicyResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	var state *kvdpb.ClusterState
	if err == nil {
		state, err = s.shardNode.SetPolicy(ctx, func(p *kvdpb.Policy) {
			change := cmp.Or(req.Change, new(kvdpb.PolicyChange))
			setIfPresent(&p.Replicas, change.Replicas)
			setIfPresent(&p.HealAfterMs, change.HealAfterMs)
			setIfPresent(&p.Steps, change.Steps)
			setIfPresent(&p.Paused, change.Paused)
			setIfPresent(&p.AskToJoin, change.AskToJoin)
			setIfPresent(&p.AutoShards, change.AutoShards)
		}, req.DryRun)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetPolicyResponse{Header: s.responseHeader(0), Policy: state.Policy, Work: state.Open}, nil
}

// setIfPresent sets a field if there is a value for it.
func setIfPresent[T any](field, value *T) {
	if value != nil {
		*field = *value
	}
}

// FinishUpgrade implements kvdpb.ClusterServer.
func (s *clusterService) FinishUpgrade(ctx context.Context, req *kvdpb.FinishUpgradeRequest) (*kvdpb.FinishUpgradeResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	if err == nil {
		err = s.shardNode.FinishUpgrade(ctx, req.Without...)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	// This node may not have the new map yet.
	level := max(shard.FeatureLevel, s.shardNode.Map().FeatureLevel)
	return &kvdpb.FinishUpgradeResponse{Header: s.responseHeader(0), FeatureLevel: level}, nil
}

// CreateSpace implements kvdpb.ClusterServer.
func (s *clusterService) CreateSpace(ctx context.Context, req *kvdpb.CreateSpaceRequest) (*kvdpb.CreateSpaceResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	var made *kvdpb.Space
	if err == nil {
		made, err = s.shardNode.CreateKeyspace(ctx, req.Name, req.Shard)
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.CreateSpaceResponse{Header: s.responseHeader(0), Space: made, Shard: s.shardNode.Map().ShardOfKey([]byte(made.Tag))}, nil
}

// SetShards implements kvdpb.ClusterServer.
func (s *clusterService) SetShards(ctx context.Context, req *kvdpb.SetShardsRequest) (*kvdpb.SetShardsResponse, error) {
	ctx, cancel, err := s.beginRequest(ctx, s.caller(ctx).RequireOperate(), req.Header)
	defer cancel()
	var added []uint32
	var work []*kvdpb.OpenWork
	if err == nil {
		added, work, err = s.shardNode.SetShards(ctx, &peerpb.ShardChange{
			Add:       req.Add,
			Remove:    req.Remove,
			Rebalance: req.Rebalance,
			DryRun:    req.DryRun,
			Request:   req.Request,
		})
	}
	if err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.SetShardsResponse{Header: s.responseHeader(0), Added: added, Work: work}, nil
}

// beginRequest admits a request, and bounds its duration.
func (s *clusterService) beginRequest(ctx context.Context, perm authz.Permission, h *kvdpb.Header) (context.Context, context.CancelFunc, error) {
	ctx, cancel := withRequestTimeout(ctx)
	return ctx, cancel, s.admitRequest(perm, h)
}
