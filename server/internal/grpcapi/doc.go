// Package grpcapi implements the native gRPC services of a node.
package grpcapi
