package client

import (
	"context"
	"math"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Policy controls how the cluster places replicas. Zero values select the defaults.
type Policy struct {
	// Replicas is the replication factor. The default is three, or the number of nodes if that is lower.
	Replicas int
	// HealAfter is how long a node may be unreachable before its replicas are rebuilt on other nodes. It may be Never.
	// The default is 10 minutes.
	HealAfter time.Duration
	// Steps limits the concurrent replica copies, and separately the concurrent slot moves, across the cluster. If
	// zero, only the per-node limits apply.
	Steps int
	// Paused is true if the cluster has stopped creating replicas and moving slots, as of PausedSince. Copies that were
	// already running complete.
	Paused      bool
	PausedSince time.Time
	// AskToJoin requires new nodes to be approved with SetNodeState(ctx, NodeActive, false, name). Otherwise any node with a
	// cluster certificate can join or, without TLS, any node that can reach the others.
	AskToJoin bool
	// AutoShards makes the cluster add shards when more would help. It is enabled in new clusters that were
	// started without --shards. Reducing the number of shards below the number of nodes, or to one, disables it.
	AutoShards bool
}

// Never is the HealAfter value that disables self-healing.
const Never time.Duration = math.MaxInt64

// PolicyChange changes a Policy, as in PolicyChange{Replicas: new(5)}. Fields that are nil remain as they are, and 0
// restores the default.
type PolicyChange struct {
	Replicas   *int
	HealAfter  *time.Duration // must be at least 10 seconds, or Never
	Steps      *int
	Paused     *bool
	AskToJoin  *bool
	AutoShards *bool
}

// SetPolicy changes the placement policy. It returns the new policy and the required changes. The cluster applies them
// in the background, and Members reports the progress. With dryRun, nothing is changed. It returns the same errors as
// SetNodeState.
func (a *Admin) SetPolicy(ctx context.Context, change PolicyChange, dryRun bool) (Policy, []Move, error) {
	const op = "set policy"
	if change.negative() {
		return Policy{}, nil, &Error{Op: op, Err: &explainedError{Kind: ErrInvalid, Message: "policy values must not be negative"}}
	}

	req := &kvdpb.SetPolicyRequest{DryRun: dryRun, Change: &kvdpb.PolicyChange{
		Replicas:    optionalUint32(change.Replicas),
		HealAfterMs: healAfterMs(change.HealAfter),
		Steps:       optionalUint32(change.Steps),
		Paused:      change.Paused,
		AskToJoin:   change.AskToJoin,
		AutoShards:  change.AutoShards,
	}}

	var resp *kvdpb.SetPolicyResponse
	err := a.changeCluster(ctx, op, func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		var err error
		req.Header = h
		resp, err = cl.SetPolicy(ctx, req)
		return resp.GetHeader(), err
	})
	return newPolicy(resp.GetPolicy()), newMoves(resp.GetWork()), err
}

func (p *PolicyChange) negative() bool {
	return (p.Replicas != nil && *p.Replicas < 0) ||
		(p.HealAfter != nil && *p.HealAfter < 0) ||
		(p.Steps != nil && *p.Steps < 0)
}

// optionalUint32 converts a number for the protocol. The cluster rejects numbers that are too high.
func optionalUint32(n *int) *uint32 {
	if n == nil {
		return nil
	}
	return new(uint32(min(*n, math.MaxInt32)))
}

func healAfterMs(after *time.Duration) *uint64 {
	switch {
	case after == nil:
		return nil
	case *after == Never:
		return new(uint64(math.MaxUint64))
	case *after == 0:
		return new(uint64)
	default:
		return new(uint64(max(after.Milliseconds(), 1))) // 0 would be the default
	}
}

func newPolicy(p *kvdpb.Policy) Policy {
	policy := Policy{
		Replicas:   int(p.GetReplicas()),
		HealAfter:  Never,
		Steps:      int(p.GetSteps()),
		Paused:     p.GetPaused(),
		AskToJoin:  p.GetAskToJoin(),
		AutoShards: p.GetAutoShards(),
	}
	if ms := p.GetHealAfterMs(); ms < uint64(Never.Milliseconds()) {
		policy.HealAfter = time.Duration(ms) * time.Millisecond
	}
	if since := p.GetPausedSinceMs(); since > 0 {
		policy.PausedSince = time.UnixMilli(int64(since))
	}
	return policy
}
