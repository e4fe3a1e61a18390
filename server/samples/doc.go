// Package samples keeps the last hour of a node's own metrics, for clusters without Prometheus. It keeps them in memory only,
// because they are needed most while the cluster has no majority, and cannot store them.
//
// This package is not a stable API; see docs/internals/formats.md.
package samples
