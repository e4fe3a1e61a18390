// Package wire is kvd's gRPC codec. [Codec] encodes messages as standard protobuf. It uses the
// generated marshallers (vtprotobuf) where a message has them, which is faster.
//
// This package is not a stable API; see docs/internals/formats.md.
package wire
