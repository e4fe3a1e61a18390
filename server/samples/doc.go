// Package samples records the last hour of a node's own metrics, for clusters without Prometheus. Samples are kept in
// memory only, because they are needed most when the cluster has lost quorum and cannot store them.
//
// This package is not a stable API; see docs/internals/formats.md.
package samples
