// Package watch reports the changes of a node's shards to the clients that watch them.
//
// A change reaches a watch in four steps:
//
//  1. The dispatcher of the shard reads the change from the store, once, and wakes the feeds that have a watch for its key.
//  2. The feed (one per stream and shard) reads the change for its watches, and builds a message.
//  3. The stream (one per client) sends the messages of its feeds.
//  4. The client merges the shards. It delivers a change once all its shards are complete up to the change's revision. To
//     get idle shards there, the node's closedRevisionTracker closes that revision on them.
//
// A revision of a shard is closed once no later write can get it or a lower one.
//
// Package grpcapi receives and authorizes client requests, and implements [Shard].
//
// This package is not a stable API; see docs/internals/formats.md.
package watch
