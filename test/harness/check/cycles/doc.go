// Package cycles checks whether a history of transactions over lists is strictly serializable. If it is not, the
// package names the anomaly and explains it.
//
// It works like Elle (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations",
// VLDB 2020). Every element is appended only once. So the longest list that was read at a key gives the order of its
// appends, and each read shows how many of them it saw. This gives four kinds of edges from one transaction to a
// later one:
//
//   - ww: it appended an element, and the other transaction appended the next one
//   - wr: it appended the last element that the other transaction read
//   - rw: it did not read an element that the other transaction appended
//   - rt: it returned before the other transaction was called
//
// A cycle of these edges is an anomaly. A history without a cycle is strictly serializable, because any order that
// agrees with all edges explains every read.
//
// If transactions have revisions, these must rise along ww, wr and rw edges. Then the order of the revisions explains
// every read.
//
// A transaction with an unknown outcome counts as committed if a committed transaction has read one of its elements.
// Otherwise it is ignored. A committed append that was never read comes after all elements that were read at its key.
//
// Time and memory grow linearly with the history: 100,000 transactions with 300,000 steps take 0.6 s. Only the search
// for a short cycle, which is needed if there is an anomaly, could take longer, so it has a limit.
//
// This package is not a stable API; see docs/internals/formats.md.
package cycles
