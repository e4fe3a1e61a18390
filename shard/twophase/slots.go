package twophase

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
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

// slotsLatchWait limits how long a slot move blocks a shard's writes while the transactions ahead of it finish. It never waits
// for a client latch. After the limit it yields and tries again, because a transaction may be in doubt for much longer.
// A much shorter limit would starve the move on a slow network, where transactions overlap all the time.
const slotsLatchWait = time.Second

// slotsSourceWait limits how long a slot move keeps the destination latched while the source prepares, which includes the source's
// own slotsLatchWait.
const slotsSourceWait = 2 * slotsLatchWait

// slotsRefusalBackoff is the delay after the source of a slot move has refused to prepare. Each such attempt has evicted the
// destination's client latches, so the delay grows until it usually outlasts one.
var slotsRefusalBackoff = backoff.Policy{Min: time.Millisecond, Max: 3 * time.Second}

// executeMove is Execute for a slot move, which takes no turn: the whole shard would queue behind it. See package latch.
func (t *Txns) executeMove(ctx context.Context, txn *Txn, age fsm.Age) (*fsm.Outcome, error) {
	var refusalPause time.Duration
	for pause := txnBackoff.Min; ; pause = txnBackoff.Next(pause) {
		out, err := t.executeOnce(ctx, txn, age)
		if !errors.Is(err, errRetry) {
			return out, err
		}

		if errors.Is(err, errRemoteConflict) {
			refusalPause = slotsRefusalBackoff.Next(refusalPause)
			pause = max(pause, refusalPause)
		}
		if notify.Pause(ctx, backoff.JitterAround(pause)) != nil {
			return nil, t.timeoutError(ctx, err)
		}
	}
}

// acquireLatch acquires the latch for a part. Only a slot move waits, and gets latch.ErrConflict after slotsLatchWait.
func (t *Txns) acquireLatch(ctx context.Context, latches *latch.Table, req latch.Request) error {
	if !req.MovesSlots {
		return latches.Acquire(ctx, req)
	}

	t.Hurry()
	ctx, cancel := context.WithTimeoutCause(ctx, slotsLatchWait, latch.ErrConflict)
	defer cancel()
	return latches.Acquire(ctx, req)
}

// awaitSource waits for the source of a slot move to prepare, and reports whether it has released the destination's latch
// meanwhile. That latch blocks transactions that have no key on the source, which may be down. The attempt itself continues,
// because a source that is only slow could never hand over its slots otherwise.
func awaitSource(prepare *sync.WaitGroup, latches *latch.Table, id latch.ID) (released bool) {
	done := latches.Done(id)
	timer := time.AfterFunc(slotsSourceWait, func() { latches.Release(id) })
	prepare.Wait()
	if timer.Stop() {
		return false
	}

	<-done // or the timer could release the caller's next latch
	return true
}

// slotBytes returns the log encoding of s, or nil if s is nil.
func slotBytes(s *slot.Set) []byte {
	if s == nil {
		return nil
	}
	return s[:]
}
