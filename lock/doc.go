// Package lock holds the state machines of leases and locks. Package fsm drives them with
// the entries of a shard's log.
//
// # Leases
//
// Keys and locks of a client can depend on a lease. They are removed when the lease expires or is revoked. The lease
// and its keys may be in different shards:
//
//   - [Leases.Grant] creates a lease. Its id contains its owner slot. The shard that owns this slot decides whether the lease
//     lives.
//   - [Leases.RecordSlot] adds a slot to the lease's record in that shard, before keys of the slot can depend on
//     the lease.
//   - [Leases.AddAttachment] then creates the slot's "attachment" in the shard that has its keys. While it exists,
//     [Leases.AttachKey] can make keys of the slot depend on the lease.
//   - [Leases.End] ends the lease. The leader of the owner slot's shard then tells the shard of each recorded slot to
//     delete the keys that depend on the lease, and the attachment ([Leases.DropAttachment]).
//   - [Leases.RemoveEnded] removes the lease once its last attachment has been dropped.
//
// This package reads no clock: the lessor on the shard's leader (package shard/leases) decides when a lease expires,
// and proposes an entry that ends it. It also logs how much of a long TTL has elapsed ([Leases.SetCheckpoint]), for the
// next leader.
//
// # Locks
//
// A lock is a queue of tickets in the order of their requests. [Locks.Acquire] adds a ticket,
// [Locks.Release] and [Locks.EndLease] remove some, and grantNext grants the lock to the first
// ticket, or to several that share it. Each ticket belongs to a lease whose owner slot is the
// slot of the lock.
//
// A ticket's token is the revision of its request. Tickets are granted in the order of their tokens, so of two grants
// of a lock the later one has the higher token. A transaction can require that a lock is held with a token.
//
// # Slots that move
//
// When a slot moves to another shard, [Leases.Export] and [Locks.Export] return the records of the leases and locks in
// it. Import adds them to the new shard, and DropSlots removes them from the old one. Each shard numbers its leases.
// After the move, the new shard continues after the higher of the two shards' last numbers, so the ids of leases stay
// unique. Tokens stay unique, because the new shard's next revision is above all revisions of the old one.
//
// # Memory and disk
//
// Leases and locks are in memory, and in [Records] that the store writes with its checkpoints.
// The goroutine that applies entries changes them. Methods that say so may be called
// concurrently with it. Goroutines that wait for a change are woken by Publish, once the entry's
// writes can be read.
//
// This package is not a stable API; see docs/internals/formats.md.
package lock
