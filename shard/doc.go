// Package shard implements a node: its replicas, its disk, and its cluster membership. A node hosts a replica of each
// shard that the cluster map assigns to it, and a replica of the meta shard (shard 0), which stores the map. Package
// replica describes how a replica reads and writes.
//
// failover.go makes followers agree on the next leader of a shard, and balance.go spreads the leaders over the nodes.
//
// [Node] connects the replicas with what they share: the data directory (identity.go), the connections to peers, the
// clock, the node's log and the cluster map. replicamanager.go opens and deletes replicas as the map assigns them.
// Package meta changes the cluster's records, operate.go sends it the requests of operators, and meta.go brings the
// records to this node. peerclient.go calls the leaders of other shards. disk.go rejects new data while disks are
// nearly full. integrity.go introduces how corrupt replicas are found and repaired.
//
// This package is not a stable API; see docs/internals/formats.md.
package shard
