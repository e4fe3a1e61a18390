// Package etcdpb defines the messages and services of the etcd API that kvd serves.
//
// This package is not a stable API; see docs/internals/formats.md.
package etcdpb
