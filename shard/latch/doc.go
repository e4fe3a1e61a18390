// Package latch serializes requests that access the same keys. Latch tables live in memory on a shard's leader.
//
// A request is blocked by the conflicting latches that are granted, and by older requests that wait. It goes ahead of younger
// ones. docs/internals/transactions.md derives progress from that rule, test/model/turns.pml checks it, and testdata/turns.txt
// shows each case below as a short story.
//
//   - An attempt at a cross-shard transaction takes its latches on all shards at the same time, so it never waits. It ends with
//     ErrConflict.
//   - A request may wait (Request.Waits) if it holds no latch on this shard or one with a higher ID. Plain writes do, and so do
//     client latches, which reserve keys for a later request. A client takes one with the Hold RPC (see replica.ClientLatch), and a
//     coordinator takes one for its transaction, a turn.
//   - That later request takes the place of its client latch (Request.OwnClientLatch).
//   - The leader's own requests go ahead of all waiters (Request.GoesFirst), and the end of a lease does not even wait for the
//     holder of a client latch (Request.EndsLease).
//   - A client latch that expires dismisses the younger clients behind it, which may be lost too (ErrDismissed).
//   - A client latch that only reads blocks no writer while older requests wait for its keys (see parking.go).
//   - Latches of the same Request.Order do not conflict, and neither does a retry with its own aborted attempt.
//   - A slot move (Request.MovesSlots) conflicts with everything, so the whole shard would queue behind it. It therefore gives way
//     to older requests, and retries with its age. Once it is the oldest, it evicts all client latches, and waits only for running
//     attempts and writes. Evicted latches that were granted end, as they do at a leader change, and those that were waiting queue
//     up again. No request overtakes a move, which may hold its other shard.
//   - A move also gives way to a granted client latch that only reads, and succeeds in the pause after that time slice (see
//     below). Once its slots have no owner, it sets Request.Waits, and gives way to nothing.
//
// Latches provide progress, and safety does not depend on them. Prepared parts are in the log, and the state machine rejects
// every command that conflicts with them. A latch can therefore end when its last command goes into the queue for the log.
//
// # Latches for cross-shard reads
//
// A read's latch expires after 50 ms. If an earlier attempt took longer, the latch lasts four times as long as that
// attempt, up to the node's limit. The client waits for the first shard and then tries the others concurrently. If one
// is busy, it releases the shards with higher IDs before waiting.
//
// All read latches on a shard share time slices. A slice admits latches for its first 250 ms and ends with the last of
// them. The next slice starts after an equally long pause, capped at 2 s. Writers thus get half of the time regardless
// of the number of readers, but a read may have to wait for the slice of a slower one.
//
// This package is not a stable API; see docs/internals/formats.md.
package latch
