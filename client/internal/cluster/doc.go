// Package cluster sends the operations of package client to the nodes that can execute them. It keeps the cluster map and
// the leader of each shard up to date, and retries what fails.
//
// A call reaches the leader of its shard in one of two ways:
//
//   - Gets and small writes share messages. Follow [Cluster.Put]: runBatched makes the attempts, and each of them queues the
//     call at the leader's [Node]. There, sendLoop forms messages and sends them, and receiveLoop delivers the responses.
//   - All other calls are RPCs of their own. [Cluster.Execute] is for writes, [Cluster.RunOnLeader] and
//     [Cluster.QueryLeader] are for calls that may be executed several times. Retry.runOnLeader makes the attempts of all
//     three.
//
// Calls that need no leader go to the nodes in turn ([Cluster.QueryAny]), or to all concurrently ([QueryAll]).
// [Cluster.GetMap] and the map refresh have their own loops, because the first response may carry a stale map.
//
// The first map comes from the configured endpoints (Cluster.discover), where a DNS name stands for all its addresses.
// Later refreshes and polls request only epochs and leaders. A newer map is downloaded from one node that has announced it
// (Node.observeEpoch).
//
// A connection opens on first use, and Cluster.idleLoop closes it when it is no longer needed.
//
// [Retry] decides after each failure whether, where and when to retry. Range reads, watches and lock waits have their own
// loops in package client, which also use Retry.
//
// The cluster executes a write at most once, because all attempts carry the same identity: a sequence space's client ID
// and a sequence number.
//
// Package client defines the error types that callers see, and passes their constructors in [ErrorConstructors].
//
// # Connections
//
// A connection closes after 30 s without requests. The client stays connected to all replicas of the shards that it
// watches or uses continually, so that a failover needs no handshake. An idle client keeps one connection to a random
// node, regardless of its endpoints. It polls that node at least every 15 s, and picks another within 5 minutes, or as
// soon as the node is unreachable or not ready.
//
// If a node's advertised address is unreachable or leads to another process, an endpoint or another node relays the
// connection (Node.connect). The client tries the direct path again with each poll.
//
// To find a leader, the client queries up to five nodes. A map download omits the slot owners (16 KB) if they are
// unchanged.
//
// # Retries
//
// The backoff doubles up to a limit, and half of it is jitter where many clients could fail together. A new cluster map
// or a returning node cuts it short. While a shard is unavailable, only one of the client's watches and lock waits
// retries at a time, and the rest follow when it succeeds.
//
// The client waits for a slow node until the caller's deadline, without holding up other requests. A response is overdue
// after 500 ms, or three times the node's recent latency. Then the client queries the shard's replicas for the current
// leader, and abandons the attempt only if leadership has moved or the node sends nothing at all. Stale reads move to
// another replica after a second. Probes, retries and refreshes become rarer the longer a wait lasts, so that waiting
// clients do not turn a stall into an overload.
package cluster
