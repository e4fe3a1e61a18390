package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// A cluster below level.Oldest may have nodes that ignore fields of a request, such as the TTL of a put. The client therefore sends it
// no data request and no change. Status, recovery and the end of an upgrade still work, because they lead out of that state.

// servesData reports whether the client may send data requests. t may be nil.
func (t *RoutingTable) servesData() bool { return t != nil && isMigrated(t.clusterMap) }

func isMigrated(m *kvdpb.ClusterMap) bool { return m.FeatureLevel >= level.Oldest }

// MigrationStep tells the operator how to raise a cluster to the lowest level that serves, or returns "" if it is there. supported
// has the highest level of each node. isAutomatic is true if the nodes are about to raise the level themselves.
func MigrationStep(clusterLevel int, supported map[string]int) (step string, isAutomatic bool) {
	const oldest = level.Oldest
	if clusterLevel >= oldest {
		return "", false
	}

	var behind []string
	hasPreviousNode := false // then the operator decides when to give up its rollback
	for node, nodeLevel := range supported {
		if nodeLevel < oldest {
			behind = append(behind, node)
		}
		hasPreviousNode = hasPreviousNode || nodeLevel == oldest
	}
	slices.Sort(behind)

	state := fmt.Sprintf("the cluster is at feature level %d, and this release needs level %d: ", clusterLevel, oldest)
	switch {
	case len(behind) > 0:
		return state + fmt.Sprintf("stop all nodes and start them with this release (not upgraded: %s); "+
			"if a node is permanently lost, then run 'kvctl upgrade finish --without NODE', or 'kvctl recover' if most are",
			strings.Join(behind, ", ")), false
	case hasPreviousNode:
		return state + "run 'kvctl upgrade finish' to finalize the upgrade to " + release.Previous.String(), false
	}
	return state + "the nodes raise it within seconds once most of them are running", true
}

// AwaitOldestLevel waits for a routing table that servesData. It fails with ErrRefused if that takes an operator.
//
// The client's map may predate the end of an upgrade, so only the newest one justifies ErrRefused. That error tells the caller of a
// retry that nothing was applied, although a client with a newer map may have executed an earlier attempt.
func (r *Retry) AwaitOldestLevel() error {
	c := r.cluster
	table, err := c.WaitForTable(r.Ctx, r.TimeLeft())
	if err != nil || table.servesData() {
		return err
	}
	ctx, cancel := context.WithDeadline(r.Ctx, r.Deadline)
	defer cancel()

	step, _ := MigrationStep(int(table.clusterMap.FeatureLevel), supportedLevels(table.clusterMap))
	for {
		_, err := c.GetNewestMap(ctx)
		table = c.table.Load()
		if table.servesData() {
			return nil
		}
		if _, timedOut := errors.AsType[*DeadlineError](err); timedOut {
			r.LastErr = &ExplainedError{Kind: ErrUnavailable, Message: "according to the last known map, " + step}
			return r.TimeoutError()
		}
		if err != nil {
			return err
		}

		var isAutomatic bool
		step, isAutomatic = MigrationStep(int(table.clusterMap.FeatureLevel), c.querySupportedLevels(ctx, table))
		if !isAutomatic {
			return &ExplainedError{Kind: ErrRefused, Message: step}
		}
		r.LastErr = &ExplainedError{Kind: ErrUnavailable, Message: step}
		if err := r.awaitNextPass(); err != nil {
			return err
		}
	}
}

func supportedLevels(m *kvdpb.ClusterMap) map[string]int {
	levels := make(map[string]int, len(m.Nodes))
	for _, n := range m.Nodes {
		levels[n.Id] = int(n.FeatureLevel)
	}
	return levels
}

// querySupportedLevels is supportedLevels, with the answers of the nodes themselves: the map lags behind a restart. It
// keeps the map's level for a node that is unreachable or denies the request.
func (c *Cluster) querySupportedLevels(ctx context.Context, t *RoutingTable) map[string]int {
	members := t.clusterMap.Nodes
	nodes := make([]*Node, len(members))
	for i, member := range members {
		nodes[i] = t.Nodes[member.Id]
	}

	statuses := make([]*kvdpb.NodeStatusResponse, len(nodes))
	QueryAll(nodes, func(i int, n *Node) error {
		if n == nil {
			return nil
		}
		return c.NewRetry(ctx).Query(n, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			statuses[i], err = kvdpb.NewClusterClient(conn).NodeStatus(ctx, &kvdpb.NodeStatusRequest{Header: c.Header(0)})
			return err
		})
	})

	levels := supportedLevels(t.clusterMap)
	for i, status := range statuses {
		if status.GetNode() == members[i].Id {
			levels[status.Node] = int(status.FeatureLevel)
		}
	}
	return levels
}
