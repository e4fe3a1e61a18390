// Package grpcmem charges the messages and streams of a gRPC server to a memory budget.
//
// By itself, grpc-go receives every request as soon as its handler starts, and queues the first response of every stream
// whatever its size. A [Port] reserves memory for a request after its length prefix has arrived. Until then, flow control
// keeps the rest at the client, so nothing is sent twice. A response stays charged until gRPC has written it.
package grpcmem
