// Package server runs a kvd node. It serves the client API over gRPC, and metrics and health checks over HTTP.
//
// # Embedding
//
// Call [Open] with a [Config], connect a client to [Node.ClientAddr], and stop the node with [Node.Close], as the example
// shows. Set Config.MaxMemory to the node's share of the process, and watch [Node.Done] for failures. To form a cluster,
// give each node its own Name and the same InitialCluster. To serve the gateway ports, the HTTP API and the dashboard,
// call [github.com/kvd-io/kvd/server/embed.Open] instead.
//
// For tests, [github.com/kvd-io/kvd/server/kvdtest] starts a cluster in one line. Listeners, the clock and the file system
// can be injected through the Config, so nodes can also run in virtual time.
//
// # Implementation
//
// The remaining sections describe the implementation. API messages are converted in this package, never in those below it.
//
// # The path of a put
//
//  1. batchStream.read (batch.go) receives a message with operations for one shard. It starts a worker for each message,
//     which calls execute.
//  2. service.route (service.go) finds the shard's replica on this node, if the caller has permission.
//  3. message.admitWrite (admit.go) validates each write and checks permissions, quotas and disk space. groupWrites
//     (message.go) collects the writes into one group, or several if they are large. A log entry batches the groups of
//     many messages.
//  4. message.proposeGroup calls Replica.Propose in package shard/replica, which returns the outcomes once the entry is
//     committed and applied on this node.
//  5. message.fillResult converts each outcome, and batchStream.write sends the response.
//
// # The path of a get
//
// Gets arrive in the same messages. message.executeGets (read.go) first calls prepareGets, which confirms that this node still
// leads the shard and has applied all acknowledged writes. Then service.getAtRevision reads the store.
//
// # The path of a range
//
// kvService.Range (range.go) prepares the replica with prepareRead, prepareReadAt or staleness. Then a pager streams the
// keys a page at a time, all at the same revision. After the first page, longReads (longreads.go) gives priority to puts
// and gets.
//
// # The path of a watch
//
// kvService.Watch (watch.go) receives and authorizes watch requests. Package server/watch implements the watches and
// describes how events are delivered.
//
// # Authorization
//
// The authenticator (authenticate.go) identifies the client by its token or certificate. The caller (caller.go) has a
// method for each permission that service.route may need, such as requireRead(key) and requireOperate(). authorize.go checks
// individual operations, and denial.go builds the errors. Streams are reauthorized when permissions change (longrequests.go).
//
// The table in errors.go maps every error to a gRPC status.
package server
