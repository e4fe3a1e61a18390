// Package check decides whether a cluster behaved correctly under faults. It also waits until a cluster has finished
// its work.
//
// Registers checks with Porcupine that operations on single keys are linearizable. Replicas compares the data of all
// replicas. TxnEffect compares what a transaction did with the result that its client got. The package cycles below
// this one checks histories of transactions.
//
// This package is not a stable API; see docs/internals/formats.md.
package check
