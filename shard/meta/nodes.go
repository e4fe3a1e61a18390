package meta

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/planner"
)

// NodeName matches names that are safe in addresses, metrics and file names.
var NodeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// errRemoved rejects a node that was removed from the cluster, or replaced by another with the same name.
var errRemoved = Reject("the node was removed from the cluster")

// joinNode adds a node to the cluster. The reply contains the map that the node needs to start, and reports whether the
// node was removed.
func (c *Controller) joinNode(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	node := req.GetJoin()
	err := c.records.ChangeMap(ctx, func(m *kvdpb.ClusterMap) error {
		return AddNode(m, node, func() error {
			facts := c.reports.facts(proto.CloneOf(m))
			return planner.CheckReplaceable(facts, node.Id)
		})
	})
	reply.Removed = errors.Is(err, errRemoved)
	if err != nil && !reply.Removed {
		return err
	}

	m, _, r, err := c.records.newestMapAndReplica(ctx)
	if err != nil {
		return err
	}
	state, _, err := r.Store().Get(ctx, []byte(access.StateKey), 0 /* rev */)
	reply.Map = m
	reply.Access = &peerpb.AccessReply{Revision: state.ModRevision}
	return err
}

// AddNode adds a node to the map, with a replica of the meta shard. The planner gives it replicas of other shards
// later. It changes nothing if the map has the node already, so a node can retry a request whose response was lost.
//
// If a node with the same name but another data directory is in the map, the new one replaces it. lost is called first,
// and returns an error if the data in the old directory may still be needed.
func AddNode(m *kvdpb.ClusterMap, node *kvdpb.Node, lost func() error) error {
	known := NodeByID(m, node.Id)
	if known == nil && !NodeName.MatchString(node.Id) {
		return Reject(fmt.Sprintf("invalid node name %.100q", node.Id))
	}

	// An operator has run "kvctl node keep" for a node that is not in the map.
	isApproval := func(w *kvdpb.Wish) bool { return w.Node == node.Id && w.State == kvdpb.Wish_STATE_UNSPECIFIED }
	approved := known == nil && slices.ContainsFunc(m.Wishes, isApproval)
	switch {
	case approved:
		m.Removed = slices.DeleteFunc(m.Removed, func(incarnation uint64) bool { return incarnation == node.Incarnation })
		m.Wishes = slices.DeleteFunc(m.Wishes, isApproval)
	case slices.Contains(m.Removed, node.Incarnation):
		return errRemoved
	case known == nil && m.Policy.GetAskToJoin():
		command := shell.Command("kvctl node keep", node.Id)
		return Reject("new nodes need operator approval to join this cluster: run `" + command + "`")
	}

	alreadyJoined := known != nil && (known.Incarnation == node.Incarnation || known.Incarnation == 0)
	switch {
	case alreadyJoined:
		return nil
	case m.FeatureLevel < level.Oldest && known != nil:
		return Reject(fmt.Sprintf("node %s previously had a different data directory: restore it, or upgrade the other nodes and run `%s`, so "+
			"that the cluster can rebuild the node", node.Id, shell.Command("kvctl upgrade finish --without", node.Id)))
	case m.FeatureLevel < level.Oldest:
		return Reject("new nodes can join only after all existing nodes have been upgraded")
	case node.FeatureLevel < m.FeatureLevel:
		return Reject(fmt.Sprintf(
			"node %s runs a release that is too old for this cluster: it supports feature level %d, and the cluster uses %d",
			node.Id, node.FeatureLevel, m.FeatureLevel))
	}

	for _, other := range m.Nodes {
		if other.Id != node.Id && other.PeerAddr == node.PeerAddr {
			return Reject(fmt.Sprintf("node %s already has the address %s: start this node as %s to replace it, or use a different address",
				other.Id, other.PeerAddr, other.Id))
		}
	}

	m.MetaMembers = slices.Clone(MembersOrReplicas(m.MetaMembers, m.MetaReplicas))
	if known == nil {
		m.Nodes = append(m.Nodes, proto.CloneOf(node))
	} else {
		if err := lost(); err != nil {
			return Reject(err.Error())
		}
		replaceNode(m, known, node)
	}

	m.LastReplica++
	m.MetaMembers = append(m.MetaMembers, &kvdpb.Member{Node: node.Id, Number: m.LastReplica, Learner: true})
	return nil
}

// replaceNode replaces a node by one with the same name and an empty data directory. All replicas of the old one are
// lost, so it marks them as leaving.
func replaceNode(m *kvdpb.ClusterMap, known, node *kvdpb.Node) {
	planner.RecordRemovedIncarnation(m, known.Incarnation)
	proto.Reset(known)
	proto.Merge(known, node)

	markLeaving := func(members []*kvdpb.Member) {
		for i, r := range members {
			if r.Node == node.Id {
				members[i] = &kvdpb.Member{Node: r.Node, Number: r.Number, Leaving: true}
			}
		}
	}
	markLeaving(m.MetaMembers)
	for _, s := range m.Shards {
		s.Members = slices.Clone(MembersOrReplicas(s.Members, s.Replicas))
		markLeaving(s.Members)
	}
}

// setNodeState drains, removes or keeps nodes. It implements Node.SetDesiredState of package shard.
func (c *Controller) setNodeState(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	change := req.GetNodeChange()
	return c.records.ChangeMap(ctx, func(m *kvdpb.ClusterMap) error {
		if err := c.reports.awaitComplete(ctx, m); err != nil {
			return err
		}

		facts := c.reports.facts(proto.CloneOf(m))
		for _, node := range change.Nodes {
			next, err := planner.SetNodeState(facts, node, change.State, change.Nodes...)
			if err != nil {
				return Reject(err.Error())
			}
			if next != nil {
				facts.Map = next
			}
		}

		if !change.DryRun {
			overwrite(m, facts.Map)
		}
		reply.State = &kvdpb.ClusterState{Open: planner.AllOpenWork(facts)}
		return nil
	})
}

// UpdateNode updates what the map says about a node, such as its addresses, version and feature level. This node must
// lead the meta shard.
func (s *Records) UpdateNode(ctx context.Context, node *kvdpb.Node) error {
	return s.ChangeMap(ctx, func(m *kvdpb.ClusterMap) error {
		if err := CheckIncarnation(m, node.Id, node.Incarnation); err != nil {
			return err
		}
		if node.FeatureLevel < m.FeatureLevel {
			return fmt.Errorf("%w: node %s supports feature level %d, the cluster uses %d",
				ErrTooOld, node.Id, node.FeatureLevel, m.FeatureLevel)
		}

		known := NodeByID(m, node.Id)
		if known == nil {
			return fmt.Errorf("%w: node %s is not a member of the cluster", ErrForeignPeer, node.Id)
		}
		proto.Reset(known)
		proto.Merge(known, node)
		return nil
	})
}

// CheckIncarnation returns an error if a node's data directory is not the one recorded in the map. Such a node has lost
// its votes and the writes that it acknowledged.
func CheckIncarnation(m *kvdpb.ClusterMap, node string, incarnation uint64) error {
	n := NodeByID(m, node)
	if n != nil && n.Incarnation != 0 && incarnation != n.Incarnation {
		return fmt.Errorf(
			"%w: node %s is registered with a different one. Start it with an empty directory to rejoin under the same name",
			ErrForeignDir, node)
	}
	return nil
}
