// Package replica implements a shard's replica on a node: a member of the shard's Raft group, with the shard's data.
//
// # A write
//
//  1. [Replica.Propose] (write.go) queues a group of commands for the shard's proposer. The queue is fair between
//     users (fairqueue.go).
//  2. proposer.proposeEntry makes one log entry of all waiting groups, assigns their revisions, and passes the entry
//     to Raft.
//  3. Raft replicates the entry, and fsm.FSM.ApplyBatch executes it on each replica.
//  4. proposer.respondToEntries returns the outcomes to the callers.
//
// # A read
//
// [Replica.Linearize] proves that this replica still leads. Reads that arrive together share a proof (readindex.go).
// [Replica.CloseRevision] makes reads at a revision repeatable (closedrevision.go). [Replica.Staleness] returns how old
// the data of a follower may be (staleness.go).
//
// # Leadership
//
// Package consensus is the Raft group: who leads, in which term, and why two replicas never serve at the same time.
// leadership.go prepares this replica when its leadership begins.
//
// # Slots
//
// The leader copies the slots that the cluster map assigns to its shard from their old owner (mover.go, copysource.go), and
// takes them over (handover.go). After the loss of a quorum, recoverslots.go finds out which shard owns a slot.
//
// A replica sees its node through the interface [Host]. Leases and transactions have packages of their own, leases and
// twophase. Both access a replica through an interface, which view.go implements.
//
// This package is not a stable API; see docs/internals/formats.md.
package replica
