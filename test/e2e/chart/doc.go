// Package chart tests the life cycle of the Helm chart under client load, against the real Kubernetes API server and
// controllers. There is no kubelet, scheduler or network plugin: the test runs each pod as a process and serves its DNS.
//
// "make test-chart" installs the tools and runs the test, with the build tag deploy. It needs root on Linux, and runs in
// network, mount and PID namespaces of its own, with no route out. RUN=scale selects a phase. KVD_BIN and KVD_OLD_BIN
// may name directories with the binaries of the working tree and of 1.0.0.
package chart
