// Package fsm is the state machine of a shard: it applies the entries of the shard's Raft log to the store, in the same way
// on every replica.
//
// The path of a put, from a committed log record to what readers see:
//
//   - [FSM.ApplyBatch] gets the committed records from Raft. FSM.applyCommand decodes each one, and rejects entries of a
//     newer version (checkEntry).
//   - applyEntry opens a batch of the store and executes the groups of the entry in order.
//   - applier.applyCommand looks for the recorded outcome of an earlier attempt (package store/dedupe), and executes the
//     command only if there is none.
//   - applier.put checks whether the write is allowed (checkWrite: no conflicting transaction is prepared, and the
//     condition is true; checkLease: the lease exists), and writes into the batch.
//   - store.Batch.Commit makes the whole entry visible atomically. The caller of Raft's Apply gets an [Outcome] for each
//     command.
//
// Single-shard transactions are in txn.go, and cross-shard transactions in twophase.go and intents.go. leases.go applies
// commands for leases and locks, whose state machines are in package lock, and ttl.go has the TTLs of keys.
// copyslots.go receives slots from other shards, and
// unownedslots.go records which slots are being received or have left. snapshot.go and snapshotstore.go let Raft use the
// store's checkpoints as snapshots.
//
// # Invariants
//
// The effect of an entry depends only on that entry and the entries before it. So nothing here reads the clock, uses random
// numbers, or depends on the iteration order of a map. Outcomes that depend on the state, such as a failed condition, are
// decided when the entry is applied and nowhere else.
//
// There are three cases for an entry:
//
//   - It is applied: command i is executed at revision base+i.
//   - It is void as a whole, because its term is not the term it was logged in, or its base is not above the last applied
//     revision. Its proposer proposes the commands again.
//   - It is not understood, because it is corrupt or needs a newer version. The replica stops before it, because otherwise
//     it would diverge from the other replicas.
//
// This package is not a stable API; see docs/internals/formats.md.
package fsm
