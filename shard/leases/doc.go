// Package leases manages leases on the leader of a shard: it expires them, attaches keys to them, and deletes these
// keys afterwards. It also ends the delays of locks. The replicated state is in package lock.
//
// # The life of a lease
//
// Each lease has an owner slot, which is part of its id. The lease is managed by the leader of the shard that owns this
// slot, called the lease's shard below.
//
//  1. Grant. A client's command creates the lease. When the command is applied, the leader starts to count the TTL
//     ([Lessor.OnGrant]).
//  2. Renew. [Lessor.KeepAlive] restarts the TTL. It proves that this replica still leads before it returns, and writes a
//     log entry only if the lease has a checkpoint.
//  3. Attach. A key can be attached to a lease if the key's slot has an attachment for the lease. [Lessor.EnsureAttachment] creates
//     it. First the lease's shard records the slot (Lessor.recordSlot), and then the key's shard writes the attachment.
//     This takes two log entries for the first key of a slot, and none for later ones.
//  4. End. The lease expires, or [Lessor.Revoke] ends it. The same entry gives its locks to the next in their queues. From
//     then on, no more slots are recorded for the lease.
//  5. Delete. The leader of the lease's shard has the owners of all recorded slots delete the attached keys and the
//     attachment (Lessor.deleteAttached), and retries until all have done so.
//  6. Forget. A last entry removes the lease.
//
// # Invariants
//
//   - No key outlives its lease. Each slot is recorded before it gets its attachment, and all recorded slots are told
//     to delete their keys. If an attachment is just being created, deleteAttached cancels it or waits for it. The state
//     machine ignores attachments that were proposed in an earlier term.
//   - With a correct clock, no lease ends before its TTL is over. Only the leader counts, and the command that ends
//     expired leases names its Raft term. In a later term it has no effect.
//   - A lease ends only in the shard that owns its owner slot. When the slot moves, the new leader continues from the
//     lease's checkpoint, and the old one stops ([Lessor.OnSlotsMoved]). An end, a checkpoint or an attachment that was
//     proposed before the shard's slots changed has no effect.
//   - After a successful renewal, the lease lives for at least its full TTL from the time at which the leader received the
//     request. A leader that has proposed the end of a lease no longer renews it, but reports it as gone only once that
//     entry is applied.
//
// # Checkpoints
//
// A lease with a TTL of at least minCheckpointTTL gets a checkpoint in the log when it was not renewed for a while, and
// before a planned leadership transfer ([Lessor.Checkpoint]). It then ages with the shard's lease clock (package lock),
// so the periodic entry has one number, however many leases there are. No checkpoint outlives an acknowledged renewal:
//
//   - One goroutine proposes all checkpoints and clears of a term, one command at a time. A renewal waits for a clear if
//     the lease has a checkpoint in the log or in flight.
//   - A renewal counts only if the timers that received it belong to the term in which leadership is then proved.
//   - A shard that may have lost entries discards its checkpoints ([Lessor.DiscardCheckpoints]).
//
// # TTLs of keys
//
// A key's TTL is stored with its version, as a deadline on the lease clock (fsm/ttl.go). The leader reads the keys that are
// due from the store's index, and deletes them in batches (expirer.go). This shares no queue with the leases.
//
// # When a node dies
//
//   - If it led the lease's shard, the next leader continues the TTLs from their checkpoints, and gives leases without
//     one their full TTL. It continues the deletions, because ended leases and their recorded slots are replicated.
//   - If it led the shard of an attached key, the next leader has the attachment and the keys. The lease's shard retries
//     its request until it gets a response.
//   - While the lease's shard has no quorum, no lease ends, and no lock changes hands.
//   - If the process is only paused, its clock for leases stops. So it does not expire leases whose renewals it missed.
//
// # When a slot moves
//
//   - The slot's leases move with it, with their locks and delays, and so do its attachments and attached keys (package
//     lock). During the handover no leader counts their TTLs, and clients cannot renew them.
//   - A client that waits for a lock, or for the end of a lease, is woken in the old shard and waits again in the new one.
//     The tickets keep their order.
//   - With a stale cluster map, the lease's shard may send the deletion to the previous owner of a recorded slot. That
//     shard responds that the slot is not done, and the lease's shard retries with a newer map.
//
// This package is not a stable API; see docs/internals/formats.md.
package leases
