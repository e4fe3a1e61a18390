// Package meta manages the cluster's own data: the cluster map with nodes, shards, policy and keyspaces, the users and
// their permissions, and notes on backup archives. All of it is stored in the meta shard (shard 0).
//
// [Controller] runs on the node that leads the meta shard. It changes the cluster map as the planner decides
// (controller.go), and as nodes and operators request (requests.go). [Records] writes the changes by compare-and-set.
// Each kind of record has a file with its request handler, its changes and its limits.
//
// The package accesses the meta shard through the interface [Replica], and its node through [Config]. Package shard
// distributes the records to all nodes.
//
// This package is not a stable API; see docs/internals/formats.md.
package meta
