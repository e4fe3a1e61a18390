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
// This package handles a node's configuration, ports and life cycle. The gRPC handlers are in server/internal/grpcapi,
// whose package comment traces a put, a read and a watch. Authentication and authorization are in server/internal/authz.
package server
