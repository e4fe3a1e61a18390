// Package proxy connects processes on one host by links that tests can disturb. Each link from one host to another
// is a TCP proxy with its own address. A link can hold back the data of one direction, delay it, or reset its
// connections. To simulate a partition, hold back both directions: when a network drops packets, TCP keeps the data and
// sends it later, too.
//
// This package is not a stable API; see docs/internals/formats.md.
package proxy
