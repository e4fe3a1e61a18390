package meta

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// A node serves only at level.Oldest or above. A cluster below that level migrates first:
//
//  1. Its data replicas vote and apply entries, but do not lead. Nodes that still run their old release go on serving.
//  2. The meta shard has a leader, which accepts only the requests that servesBeforeMigration lists. Its entries lack the fields
//     that old nodes cannot apply, so every node can still be rolled back.
//  3. Once the map shows that all nodes run this release, any of them raises the cluster to level.Oldest.
//
// Nodes of the previous release support level.Oldest too, but their operator may still want to roll them back. So while there are
// any, only `kvctl upgrade finish` raises the level.
//
// The state machine never reads the level, so the old entries in the logs replay as they always have.

// IsMigrated reports whether this binary can serve the cluster. It is false until the node has a replicated map.
func (m *Map) IsMigrated() bool { return m.FeatureLevel >= level.Oldest }

// CheckMigrated returns ErrRejected, with the operator's next step, if the map is known and the cluster has yet to migrate. alive
// reports whether a node is running.
func (m *Map) CheckMigrated(alive func(node string) bool) error {
	if m.Epoch == 0 || m.IsMigrated() {
		return nil
	}

	state := fmt.Sprintf("the cluster is at feature level %d, which this release has to raise before it serves", m.FeatureLevel)
	if err := CheckUpgrade(m.ClusterMap, level.Oldest, nil /* without */, alive); err != nil {
		return Reject(fmt.Sprintf("%s, and %v. To upgrade without downtime, roll back, and first upgrade to %s and finalize that",
			state, err, release.Previous))
	}
	if !m.MigratesItself() {
		return Reject(fmt.Sprintf("%s: the upgrade to %s was never finalized. Run `kvctl upgrade finish`, which rules out a rollback to "+
			"an earlier release, or start all nodes with this release", state, release.Previous))
	}
	return Reject(state + ": that takes seconds once most nodes are running")
}

// MigratesItself reports whether all nodes have run this release, so that they raise the level without the operator.
func (m *Map) MigratesItself() bool {
	return !slices.ContainsFunc(m.Nodes, func(n *kvdpb.Node) bool { return n.FeatureLevel <= level.Oldest })
}

// servesBeforeMigration reports whether a request only reads, records progress, or leads to the migration. An old node could
// misread the effects of the others.
func servesBeforeMigration(req *peerpb.MetaRequest) bool {
	switch req.Op.(type) {
	case *peerpb.MetaRequest_Members, *peerpb.MetaRequest_State, *peerpb.MetaRequest_Report, *peerpb.MetaRequest_Archive,
		*peerpb.MetaRequest_FinishUpgrade, *peerpb.MetaRequest_Recover, *peerpb.MetaRequest_Join: // see AddNode
		return true
	}
	return false
}
