// Package memory tests that careless clients cannot drive a node out of memory. Each case loads one port of a kvd process,
// and checks the peak of its anonymous RSS, and that well-behaved clients are still served.
//
// "make test-memory" runs some cases at 512 MiB, with the build tag memory. SHORT= runs all of them at 512 MiB and 2 GiB, and
// RUN=512MiB/etcd selects some. The tests need Linux.
package memory
