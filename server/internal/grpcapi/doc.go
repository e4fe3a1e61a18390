// Package grpcapi implements the native gRPC services of a node, with their metrics and auditing. It converts API messages to
// log commands, and outcomes to responses. Package authz decides on permissions, and package apierr maps errors to statuses.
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
package grpcapi
