package shard

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/meta"
)

// FeatureLevel is the highest feature level that this binary supports. The cluster map records the level in use, and no
// node writes anything that requires a higher one.
const FeatureLevel uint32 = level.Newest

// FinishUpgrade raises the cluster to the newest feature level of this binary, after which no node can be downgraded. It
// fails with ErrRejected if a node does not support the level yet, even if that node is unreachable. The argument without
// lists lost nodes, which are exempt from that check.
func (n *Node) FinishUpgrade(ctx context.Context, without ...string) error {
	m := n.Map()
	var rejection error
	if m.Epoch > 0 {
		rejection = meta.CheckUpgrade(m.ClusterMap, FeatureLevel, without, n.alive)
	}
	if rejection != nil {
		// This node's map may lack a version that a node has just reported. The leader has it, but a leader of the first
		// release could not serve the request.
		leader := n.peerClient.likelyLeader(MetaShard, 0 /* tries */)
		if m.NodeByID(leader).GetFeatureLevel() < FeatureLevel {
			return rejection
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 2*shardCallTimeout)
		defer cancel()
	}

	_, err := n.peerClient.callMeta(ctx, &peerpb.MetaRequest{
		Op:        &peerpb.MetaRequest_FinishUpgrade{FinishUpgrade: FeatureLevel},
		LostNodes: without,
	})
	inconclusive := err != nil && !errors.Is(err, ErrRejected)
	if rejection != nil && inconclusive {
		return rejection
	}
	return err
}

// LeaseOwner returns the owner to store with a user's new lease. It is 0 below the feature level that introduced
// owners, because nodes of earlier releases cannot apply a command with one.
func (n *Node) LeaseOwner(user uint64) uint64 {
	if n.Map().FeatureLevel < level.LeaseOwners {
		return 0
	}
	return user
}
