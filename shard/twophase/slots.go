package twophase

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/latch"
)

// A slot move is a transaction without keys between two shards. The destination decides. The source gives up the slots
// when it prepares, and gets them back if the attempt aborts.

// accessesOf returns the accesses that a part must latch. A slot move conflicts with everything: no transaction may be
// prepared on either shard while slots change owners, because it was split according to the old owners.
func accessesOf(part *logpb.Txn, movesSlots bool) []conflict.Access {
	if movesSlots {
		return conflict.Everything()
	}
	return fsm.AccessesOf(part)
}

// A slot move blocks all writes while it waits for the transactions ahead of it, so it soon yields and tries again. On a slow
// network, transactions overlap and outlast any short wait, which would starve the move. So each wait may last half as long
// again as the shard's previous one, within these bounds.
const (
	minSlotsLatchWait = 200 * time.Millisecond
	maxSlotsLatchWait = 3 * time.Second
)

// acquireLatch acquires the latch for a part. A slot move that yields gets latch.ErrDied.
func (t *Txns) acquireLatch(ctx context.Context, latches *latch.Table, req latch.Request, movesSlots bool) error {
	if !movesSlots {
		return latches.Acquire(ctx, req)
	}

	previous := time.Duration(t.lastSlotsLatchWait.Load())
	timeout := min(max(previous+previous/2, minSlotsLatchWait), maxSlotsLatchWait)
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, latch.ErrDied)
	defer cancel()

	start := time.Now()
	req.EvictsClients = true
	err := latches.Acquire(ctx, req)

	// An immediate loss to an older transaction says nothing about how long transactions take.
	if err == nil || ctx.Err() != nil {
		t.lastSlotsLatchWait.Store(int64(time.Since(start)))
	}
	return err
}

// slotBytes returns the log encoding of s, or nil if s is nil.
func slotBytes(s *slot.Set) []byte {
	if s == nil {
		return nil
	}
	return s[:]
}
