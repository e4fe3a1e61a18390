package meta

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// finishUpgrade raises the feature level that the cluster uses. It implements Node.FinishUpgrade of package shard.
func (c *Controller) finishUpgrade(ctx context.Context, req request, _ *peerpb.MetaReply) error {
	return c.records.ChangeMap(ctx, func(m *kvdpb.ClusterMap) error {
		return raiseLevel(m, req.GetFinishUpgrade(), req.LostNodes, c.cfg.Alive)
	})
}

// raiseLevel raises the feature level in a map. CheckUpgrade explains the parameters without and alive.
func raiseLevel(m *kvdpb.ClusterMap, level uint32, without []string, alive func(node string) bool) error {
	if err := CheckUpgrade(m, level, without, alive); err != nil {
		return err
	}
	if m.FeatureLevel >= level {
		return nil
	}

	if m.FeatureLevel == 0 {
		initReplicationPolicy(m)
	}
	m.FeatureLevel = level
	return nil
}

// CheckUpgrade returns ErrRejected if a node does not support a feature level. The nodes in without are lost, and are
// ignored. If one comes back with an old release, the others reject its connections. alive reports whether a node is
// running.
func CheckUpgrade(m *kvdpb.ClusterMap, level uint32, without []string, alive func(node string) bool) error {
	for _, node := range without {
		if NodeByID(m, node) == nil {
			return Reject("the cluster has no node " + node)
		}
	}
	if m.FeatureLevel >= level {
		return nil // all nodes support the level, even if one has not reported its own yet
	}

	var old, unreachable []string
	for _, n := range m.Nodes {
		lost := slices.Contains(without, n.Id)
		switch {
		case n.FeatureLevel >= level:
		case lost && alive(n.Id):
			return Reject("node " + n.Id + " is still running: upgrade it instead")
		case !lost:
			old = append(old, strings.TrimSpace("node "+n.Id+" "+n.Version))
			if !alive(n.Id) {
				unreachable = append(unreachable, n.Id)
			}
		}
	}
	if len(old) == 0 {
		return nil
	}

	reason := "not all nodes have run the new release yet: install it on " + strings.Join(old, ", ") +
		" and start it, even on nodes that are currently stopped"
	if len(unreachable) > 0 {
		skipped := strings.Join(append(unreachable, without...), ",")
		reason += ". To skip permanently lost nodes, run `kvctl upgrade finish --without " + shell.Quote(skipped) + "`"
	}
	return Reject(reason)
}

// UpgradeUnfinalized reports whether all nodes support a higher feature level than the cluster uses.
func (m *Map) UpgradeUnfinalized() bool {
	notUpgraded := func(n *kvdpb.Node) bool { return n.FeatureLevel <= m.FeatureLevel }
	return m.Epoch > 0 && !slices.ContainsFunc(m.Nodes, notUpgraded)
}

// CheckLevel returns ErrTooOld if the cluster uses a feature level that this binary does not support.
func CheckLevel(m *kvdpb.ClusterMap) error {
	if m.FeatureLevel <= level.Newest {
		return nil
	}
	var newer string
	for _, n := range m.Nodes {
		if n.FeatureLevel >= m.FeatureLevel && n.Version != "" {
			newer = fmt.Sprintf(" (node %s runs %s)", n.Id, n.Version)
			break
		}
	}
	return fmt.Errorf("%w: the cluster uses feature level %d, but this binary supports %d: install a newer release%s",
		ErrTooOld, m.FeatureLevel, level.Newest, newer)
}
