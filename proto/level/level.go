// Package level names the feature levels of a cluster. Each constant is the lowest level at which all nodes support a
// feature. Below this level, the feature is not used. See docs/internals/formats.md. 'kvctl upgrade status' describes each level to
// operators (cmd/kvctl/internal/cluster/upgrade.go).
//
// This package is not a stable API; see docs/internals/formats.md.
package level

const (
	// Replicas have numbers, so the cluster can move them, and add and remove shards.
	Replicas = 1
	// Rights can be changed, and TLS can be required.
	Rights = 1
	// LeaseOwners are in log entries.
	LeaseOwners = 1
	// Layout is in log entries, so that slots may move.
	Layout = 1
	// Spaces of etcd's API can have longer values, and no transaction over several shards writes to them.
	Spaces = 1
	// Backups can be made: nodes know the commands for them.
	Backups = 1
	// DataFile4 is read by all nodes.
	DataFile4 = 1

	// Consul's clients are served, and no transaction over several shards writes to their keys.
	Consul = 2
	// Mirrors have archive notes. Nodes of earlier releases would take these for notes about backups.
	Mirrors = 2
	// ReadOnly clusters accept writes only from administrators.
	ReadOnly = 2
	// Quotas are enforced by all nodes.
	Quotas = 2
	// DataFile5 is read by all nodes.
	DataFile5 = 2

	// ZooKeeper's clients are served, and no transaction over several shards writes to their keys.
	ZooKeeper = 3
	// AdoptEpoch is in log entries by which a shard takes back lost slots.
	AdoptEpoch = 3
	// LinearizableMap is returned by all nodes for GetMapRequest.Newest. Earlier releases ignore that field.
	LinearizableMap = 3

	// LeaseCheckpoints record the remaining time of leases in the log, so that a new leader does not restart their TTLs.
	LeaseCheckpoints = 4
	// RevisionAges are in log entries, so that a new leader does not restart the windows of history and dedupe records.
	RevisionAges = 4
	// CopyOverLeftovers lets a copy of slots overwrite the keys that an earlier move has left, instead of waiting for their purge.
	CopyOverLeftovers = 4
	// AutoShards is a policy by which the planner adds shards. A meta leader of an earlier release would ignore it.
	AutoShards = 4
	// BootstrapZones determine the first replicas of a new cluster. Earlier releases would compute other Raft groups.
	BootstrapZones = 4
	// ZooKeeperCounters lets one write raise the version of a znode by any amount. Earlier releases would send a watch event
	// for each step.
	ZooKeeperCounters = 4

	// Newest is the highest level that this program knows. Levels 1 to 3 were released and must not change: a new feature
	// that nodes of these releases do not support belongs to level 4.
	Newest = 4
)
