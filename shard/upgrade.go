package shard

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/meta"
)

// FeatureLevel is the highest feature level that this program supports. The cluster map has the level in use, and no
// node writes anything that needs a higher one.
const FeatureLevel uint32 = level.Newest

// FinishUpgrade raises the cluster to the newest feature level of this binary. From then on no node can go back to an
// earlier release. It fails with ErrRejected if a node does not support the level yet, even if that node is unreachable.
// Only the nodes in the list without are ignored, because they are lost.
func (n *Node) FinishUpgrade(ctx context.Context, without ...string) error {
	m := n.Map()
	var rejection error
	if m.Epoch > 0 {
		rejection = meta.CheckUpgrade(m.ClusterMap, FeatureLevel, without, n.alive)
	}
	if rejection != nil {
		// This node's map may lack a version that a node has just reported. The leader has it, but a leader of the first
		// release could not serve the request.
		if m.NodeByID(n.peerClient.likelyLeader(MetaShard, 0)).GetFeatureLevel() < FeatureLevel {
			return rejection
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 2*shardCallTimeout)
		defer cancel()
	}

	_, err := n.peerClient.callMeta(ctx, &peerpb.MetaRequest{
		Op: &peerpb.MetaRequest_FinishUpgrade{FinishUpgrade: FeatureLevel}, LostNodes: without,
	})
	if rejection != nil && err != nil && !errors.Is(err, ErrRejected) {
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
