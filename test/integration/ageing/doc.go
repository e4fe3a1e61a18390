// Package ageing tests that a cluster can run unattended: under a steady load, nothing keeps growing and no alert fires.
//
// "make ageing" runs it in real time, with the build tag ageing, and needs an otherwise idle host. The nodes, their clients and a
// continuous backup share one process, so a leak in any of them counts. Without the tag, only the verdict is tested.
package ageing
