// Package raftlog is the Raft log and the stable state (term and vote) of each shard of a
// node. It has the form that hashicorp/raft expects, and adds what that library leaves out.
//
// [OpenFactory] opens the logs of a data directory, and [Factory.Open] the [Log] of one shard.
// A Log is a raft.LogStore and raft.StableStore over a backend, which has the data on disk.
// There are two kinds of backend: one log for all shards (package nodelog; nodeshard.go), and
// one raft-boltdb file for each shard (bolt.go, bolt_inspect.go). A file in the directory
// records the kind (kind.go), and [Migrate] changes it. All tests of Log run on both, and
// TestConformance compares them step by step. Above the backend, a cache has the newest
// entries, so that replication does not read them back.
//
// A Log does more than Raft requires:
//
//   - It is contiguous. When a snapshot has made entries useless, [Log.SetSnapshot] drops them,
//     and leaves no gap.
//   - A vote is one record, so that a crash cannot pair the term of one vote with the
//     candidate of another ([Log.Set]).
//   - After a failed write, nothing is written any more, because Raft continues as if the write
//     had succeeded ([Log.SetUint64], [Log.GetLog]).
//   - A hanging disk is noticed ([Log.Stalled]). Raft would continue sending heartbeats, and no
//     other node could take over.
//   - A leader whose entries differ from those committed here is rejected. It was elected
//     because some node runs on an old copy of its data directory ([Log.CheckConflict]).
//   - A log that has lost committed entries is recognised at the start ([Log.ResetIfBehind]).
//
// This package is not a stable API; see docs/internals/formats.md.
package raftlog
