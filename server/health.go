package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/planner"
)

// There are two health checks:
//
//   - Is the node live (GET /livez)? If not, only a restart helps: it has failed, or a store
//     makes no progress.
//   - Is it ready (GET /readyz, and gRPC's health service)? If not, clients should use
//     another node: it is opening, stopping, or has a shard without a leader.

// probeReadiness returns the result of a readiness probe. A shard that is closed on all nodes does not fail it: clients have no
// better node to go to, and a rolling restart cannot cost that shard a quorum.
func (n *Node) probeReadiness() error {
	err := n.Ready()
	if errors.Is(err, shard.ErrShardClosed) {
		err = nil
	}
	if err != nil || n.cfg.ReadinessCheck == nil {
		return err
	}
	return n.cfg.ReadinessCheck()
}

// readyWarning returns the warnings that /readyz reports: a closed shard, a nearly full disk, certificate problems, or a mismatch with
// --initial-cluster. The node stays ready, so that clients can still delete keys.
func (n *Node) readyWarning() error {
	if !n.dataOpen.Load() {
		return nil
	}

	var closed error
	if len(n.shardNode.CorruptShards()) > 0 {
		closed = shard.ErrShardClosed
	}
	return errors.Join(closed, n.shardNode.DiskWarning(), n.otherClusterWarning(), n.certificateWarning())
}

// warnings returns the warnings in the node's status. Some of them are not in readyWarning, because scripts compare the
// response of /readyz with "ok". They name users and tokens only if forAdmin is set.
func (n *Node) warnings(forAdmin bool) (warnings []*kvdpb.NodeWarning) {
	const noAlert = ""
	warn := func(alert string, err error) {
		if err != nil {
			warnings = append(warnings, &kvdpb.NodeWarning{Alert: alert, Text: err.Error()})
		}
	}

	warn(noAlert, n.otherClusterWarning())
	if n.certificates != nil {
		warn(certificateAlert(n.certificates.Expires().Sub(n.cfg.WallClock())), n.certificates.Warning())
		warn(noAlert, n.clusterKeyWarning())
	}
	warn(noAlert, n.openedClusterWarning())
	warn(kvdpb.AlertAuditLogFails, n.auditWarning())
	warn(noAlert, n.zoneWarning())
	warnings = append(warnings, n.shardNode.IntegrityWarnings()...)
	warnings = append(warnings, n.tokenWarnings(forAdmin)...)

	if n.shardNode.KnownAccess().AwaitingRestore() {
		warn(noAlert, authz.ErrAwaitingRestore)
	}
	if n.shardNode.Map().UpgradeUnfinalized() {
		warn(noAlert, errUpgradeUnfinalized)
	}
	// If the node is not ready, the reason already names the slow disk. Its alert is based on NodeStatusResponse.Slow.
	if problem := n.shardNode.SlowDiskProblem(); problem != "" && n.Ready() == nil {
		warn(noAlert, errors.New(problem))
	}
	return warnings
}

var errUpgradeUnfinalized = errors.New("the upgrade is not finalized: run 'kvctl upgrade finish' once you no longer need to roll back")

// zoneWarning returns a warning if the loss of this node's zone would stop a shard.
func (n *Node) zoneWarning() error {
	ids := planner.ShardsDependingOn(n.shardNode.Map().ClusterMap, n.cfg.Zone)
	if len(ids) == 0 {
		return nil
	}
	return fmt.Errorf("losing zone %s would stop shards %v (0 is the meta shard): use three or five replicas and three zones with "+
		"enough nodes and space, and see 'kvctl plan'", n.cfg.Zone, ids)
}

// otherClusterWarning returns a warning if --initial-cluster names other nodes, and none of them is in the cluster of this
// node. The node may have been started alone before it was meant to join them.
func (n *Node) otherClusterWarning() error {
	m := n.shardNode.Map()
	var others []string
	for name := range n.cfg.InitialCluster {
		if name == n.cfg.Name {
			continue
		}
		if m.NodeByID(name) != nil {
			return nil
		}
		others = append(others, name)
	}
	if m.Epoch == 0 || len(others) == 0 {
		return nil
	}

	slices.Sort(others)
	names := strings.Join(others, " ")
	notRemoved := func(name string) bool { return !slices.Contains(m.RemovedIds, name) }
	if !slices.ContainsFunc(others, notRemoved) {
		return fmt.Errorf("--initial-cluster lists only removed nodes (%s): list current ones, or this node cannot be rebuilt", names)
	}

	advice := "fix the flag to list nodes of this node's cluster"
	// Suggest an empty directory only for a single node. In a larger cluster, this node may hold one of the last replicas.
	if len(m.Nodes) == 1 {
		advice = "to join their cluster, start this node with an empty data directory; otherwise fix the flag"
	}
	return fmt.Errorf("this node is not in the same cluster as %s, listed in --initial-cluster: %s", names, advice)
}

// checkLiveness returns an error if the node cannot recover without a restart.
func (n *Node) checkLiveness() error {
	if err := n.failure(); err != nil || !n.dataOpen.Load() {
		return err
	}
	return n.shardNode.StuckStore()
}

// refreshingHealthServer is gRPC's health service. Check updates the status first, so that it agrees with /readyz.
// Clients that watch the status learn of a change within healthInterval.
type refreshingHealthServer struct {
	*health.Server
	refresh func()
}

// Check implements grpc_health_v1.HealthServer.
func (h refreshingHealthServer) Check(
	ctx context.Context, req *grpc_health_v1.HealthCheckRequest,
) (*grpc_health_v1.HealthCheckResponse, error) {
	h.refresh()
	return h.Server.Check(ctx, req)
}

// certificateAlert returns the alert for a warning about a certificate that is valid for the remaining time.
func certificateAlert(remaining time.Duration) string {
	if remaining < 7*24*time.Hour {
		return kvdpb.AlertCertificateLastWeek
	}
	return kvdpb.AlertCertificateEnds
}
