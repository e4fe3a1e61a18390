package shard

import (
	"fmt"
	"log/slog"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/meta"
)

// MetaShard is the shard that holds the cluster map.
const MetaShard = meta.ShardID

// Map is a version of the cluster map. It is immutable.
type Map = meta.Map

// mapView holds the newest cluster map that this node has received, and validates updates.
type mapView struct {
	*meta.LatestMap
	dir         *directory
	addressBook *addressBook
	logger      *slog.Logger

	updating sync.Mutex // held by update and setPlan
}

// newMapView starts with the map that the node planned at its first start. Its epoch is 0, which no replicated map has.
func newMapView(dir *directory, book *addressBook, initial *Map, logger *slog.Logger) *mapView {
	return &mapView{
		dir:         dir,
		addressBook: book,
		logger:      logger,
		LatestMap:   meta.NewLatestMap(initial),
	}
}

// publish is like update, but ignores maps from a generation older than the node's.
func (v *mapView) publish(m *kvdpb.ClusterMap) error {
	if m.Generation < v.dir.identity.Load().Generation {
		return nil
	}
	return v.update(m)
}

// update installs m if it is newer than the current map and belongs to the node's cluster. If m no longer lists the node,
// the node gives up its replicas.
func (v *mapView) update(m *kvdpb.ClusterMap) error {
	v.updating.Lock()
	defer v.updating.Unlock()

	if err := meta.CheckLevel(m); err != nil {
		return err
	}
	id := v.dir.identity.Load()
	if id.ClusterID != "" && id.ClusterID != m.ClusterId {
		return fmt.Errorf("%w: %s belongs to cluster %s, but the map is for cluster %s",
			ErrForeignDir, v.dir.path, id.ClusterID, m.ClusterId)
	}
	if current, _ := v.Get(); !meta.IsNewer(m, current) || m.LastReplica < id.FirstReplica {
		return nil // a replica that replays its log from the beginning passes through all maps
	}

	if id.ClusterID == "" {
		// Above feature level 0, the founders have agreed on the plan, and the layout may have changed since.
		if err := id.Plan.CheckMap(m); err != nil && m.FeatureLevel == 0 {
			return err
		}
		if err := v.dir.recordClusterID(m.ClusterId); err != nil {
			return err
		}
	}
	if err := v.recordMembership(m); err != nil {
		return err
	}

	v.addressBook.update(m)
	last, _ := v.Get()
	v.Set(last.Next(m))
	v.logger.Info("cluster map", "epoch", m.Epoch, "cluster", m.ClusterId, "nodes", len(m.Nodes), "shards", len(m.Shards))
	return nil
}

// recordMembership updates the node's identity if the map no longer lists this node, or starts a new generation. Below
// feature level 1 no node can leave.
func (v *mapView) recordMembership(m *kvdpb.ClusterMap) error {
	id := v.dir.identity.Load()
	err := meta.CheckIncarnation(m, id.Node, id.Incarnation)
	switch {
	case m.FeatureLevel == 0:
		return err
	case err != nil || meta.NodeByID(m, id.Node) == nil:
		return v.dir.changeIdentity(func(id *identity) { id.OutsideCluster = true })
	case m.Generation > id.Generation:
		return v.dir.changeIdentity(func(id *identity) { id.Generation = m.Generation })
	}
	return nil
}

// setPlan sets the map of a cluster that is about to be bootstrapped.
func (v *mapView) setPlan(plan meta.BootstrapPlan) {
	v.updating.Lock()
	defer v.updating.Unlock()
	if m, _ := v.Get(); m.Epoch == 0 {
		planned := plan.ClusterMap(v.addressBook.initialAddrs)
		v.Set(meta.NewMap(planned))
	}
}
