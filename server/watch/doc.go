// Package watch reports the changes of a node's shards to the clients that watch them.
//
// A change reaches a watch in four steps:
//
//  1. The dispatcher of the shard reads the change from the store, once, and wakes the feeds that have a watch for its key.
//  2. The feed, of which there is one for each stream and shard, reads the change for its watches, and makes a message.
//  3. The stream, of which there is one for each client, sends the messages of its feeds.
//  4. The client merges the shards. It shows a change once all its shards are complete up to the change's revision. For
//     that, the closedRevisionTracker of the node closes that revision on idle shards.
//
// A revision of a shard is closed once no later write can get it or a lower one.
//
// Package grpcapi has the other side: it receives client requests, authorizes them, and implements [Shard].
//
// This package is not a stable API; see docs/internals/formats.md.
package watch
