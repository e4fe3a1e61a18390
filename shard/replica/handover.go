package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/twophase"
)

// A hand-over is the last phase of a slot move (see mover). It is a cross-shard transaction that the new owner coordinates:
//
//  1. The old owner prepares, which releases the slots. From now on no shard serves them.
//  2. The new owner copies the last changes, and the slots' leases and locks (copyRest).
//  3. The new owner commits, and owns the slots. If the transaction aborts instead, the old owner gets them back.
//
// Clients wait during step 2, so it has a short timeout, and the number of slots per hand-over adapts to it. For example,
// if 1,000 slots time out, the next attempt takes 500. If that fails too and 250 succeed, the next one takes 313. A slot that
// fails alone is set aside in failedSlots, unless the log was slow. Once only such slots remain, they are "stuck", and are
// retried one at a time.

const (
	// unownedSlotsTimeout limits how long slots have no owner, unless a node fails or is slow during that time.
	unownedSlotsTimeout = 2 * time.Second
	// singleSlotTimeout is the limit for a single slot. It cannot be longer: requests for ranges of many slots wait as
	// long, and etcd clients give up their leases after 3 s without a renewal.
	singleSlotTimeout = 2500 * time.Millisecond
	// handOverMaxEntryTime is how long a log entry may take when a hand-over begins. The slots have no owner until three
	// entries are written in sequence. Each may first have to wait for another entry that is being written.
	handOverMaxEntryTime = unownedSlotsTimeout / 4
	// While entries take longer, the hand-over is postponed for up to maxSlowLogWait. It is then attempted anyway, because the
	// new shards may be what speeds up the log. After a failure, the wait restarts and the batch is halved. After
	// slowLogPreemptAfter, other moves may preempt this one.
	maxSlowLogWait      = 10 * time.Minute
	slowLogPreemptAfter = time.Minute
	// handOverWaitTimeout limits the wait for transactions that block a hand-over.
	handOverWaitTimeout = 30 * time.Second
	// A hand-over follows a pause of entriesPerHandOverPause log entries, or at most maxHandOverPause, which includes the copy.
	// Each hand-over can cost a transaction its attempt, and with little data to copy there would be no time for another. The
	// limit leaves the whole pause to round trips of up to 150 ms.
	entriesPerHandOverPause = 64
	maxHandOverPause        = 10 * time.Second
)

var (
	// handOverBackoff is the delay after a hand-over that failed while no shard owned the slots. It lets writers through.
	handOverBackoff = backoff.Policy{Min: 2 * time.Second, Max: 2 * time.Minute}
	// failedSlotBackoff is the delay for a slot that fails even alone. The slot stays with its old owner, and may have
	// fewer leases by the next attempt.
	failedSlotBackoff = backoff.Policy{Min: time.Minute, Max: 15 * time.Minute}
)

// errSlotTooSlow ends the attempt to hand over a single slot.
var errSlotTooSlow = fmt.Errorf("it has too many leases and locks to copy within %v. It will move once there are fewer: have "+
	"clients share leases, or revoke some", singleSlotTimeout)

// errSlowLog delays a hand-over while writes to the log are slow. Otherwise it would take too long, and fail for a reason
// that has nothing to do with the slots.
var errSlowLog = fmt.Errorf("waiting for the shard's commit latency to drop below %v, because slots are unavailable during a transfer",
	handOverMaxEntryTime)

// timeUntilHandOver returns how much of the pause before the next hand-over remains. It goes by the faster of the last two
// entries, because a single one that has waited 100 ms for a CPU would delay the move by seconds.
func (v *mover) timeUntilHandOver() time.Duration {
	entryTime := min(v.lastEntryTime, cmp.Or(v.prevEntryTime, v.lastEntryTime))
	pause := min(entriesPerHandOverPause*entryTime, maxHandOverPause)
	return pause - time.Since(v.pausedSince)
}

// takeOverSlots makes this shard the owner of the next batch of slots. They have no owner in the meantime, so a failure
// halves the next batch. After a success it grows by only a quarter, because twice the size would soon fail again. A slot
// that fails even alone stays with the old owner.
func (v *mover) takeOverSlots(ctx context.Context) error {
	if v.lastEntryTime <= handOverMaxEntryTime {
		v.slowLogSince = time.Time{}
	} else if v.slowLogSince.IsZero() {
		v.slowLogSince = time.Now()
	}

	if v.waitsForLog() {
		return errSlowLog
	}
	if time.Now().Before(v.retryAt) {
		return v.handOverErr
	}

	slots, first := firstSlots(v.slotsNotFailed(), v.batchSize)
	if stuck := v.stuckSlotsError(); stuck != nil {
		slots, first = v.nextStuckSlot()
		if slots == nil {
			return stuck
		}
		// Keep reporting the same state, because the plan shows how long it has lasted.
		v.report(v.waitingState(), stuck.Error())
	} else {
		reason := ""
		if v.handOverErr != nil {
			reason = v.handOverErr.Error()
		}
		v.report("takes over", reason)
	}

	released, err := v.executeHandOver(ctx, slots, first)
	if err != nil {
		return v.recordFailedHandOver(slots, first, released, err)
	}

	v.handOverErr = nil
	v.retryPause = 0
	v.pausedSince = time.Now()
	v.batchSize += (v.batchSize + 3) / 4
	delete(v.failedSlots, first)

	v.replica.logger.Info("took ownership of slots", "slots", slots.Len(), "from", v.move.From)
	v.replica.cfg.Host.ReportSoon()
	return nil
}

// executeHandOver runs the transaction for a batch of slots, of which first is the lowest. Even after an error, released
// reports whether the old owner had released them.
func (v *mover) executeHandOver(ctx context.Context, slots *slot.Set, first uint16) (released bool, err error) {
	limit := unownedSlotsTimeout
	timeoutErr := fmt.Errorf("their leases, locks and latest changes were not copied within %v", unownedSlotsTimeout)
	if slots.Len() == 1 {
		limit = singleSlotTimeout
		timeoutErr = errSlotTooSlow
	}
	ctx, cancel := context.WithTimeout(ctx, handOverWaitTimeout+limit)
	defer cancel()

	var releasedAt time.Time // when the old owner gave the slots up
	out, err := v.replica.txns.Execute(ctx, &twophase.Txn{
		Group: new(logpb.Group),
		Slot:  first,
		Slots: slots,
		Parts: map[uint32]*logpb.Txn{v.replica.id: {}, v.move.From: {}},

		OnSlotsReleased: func() { releasedAt = time.Now() },
		FinishCopy: func(ctx context.Context, above uint64) (*logpb.TakeSlots, error) {
			ctx, cancel := context.WithDeadlineCause(ctx, releasedAt.Add(limit), timeoutErr)
			defer cancel()
			take, err := v.copyRest(ctx, above, slots)
			if ctx.Err() != nil {
				return nil, context.Cause(ctx)
			}
			return take, err
		},
	})
	if err == nil && out.Code != fsm.OK {
		err = fmt.Errorf("take over slots: %s", out.Code)
	}

	released = !releasedAt.IsZero()
	if released {
		v.replica.cfg.Metrics.moveWait.Observe(time.Since(releasedAt).Seconds())
	}
	return released, err
}

// recordFailedHandOver returns the error to report. If the slots were released, clients have waited in vain, so it also
// shrinks and delays the next attempt.
func (v *mover) recordFailedHandOver(slots *slot.Set, first uint16, released bool, err error) error {
	switch {
	case released && !v.slowLogSince.IsZero():
		// Fewer slots may need fewer log entries.
		v.slowLogSince = time.Now()
		v.batchSize = max(slots.Len()/2, 1)
		return errSlowLog

	case released && slots.Len() == 1:
		return v.recordFailedSlot(first, err)

	case released:
		v.handOverErr = fmt.Errorf("transfer a batch of %d slots: %w", slots.Len(), err)
		v.retryPause = handOverBackoff.Next(v.retryPause)
		v.batchSize = slots.Len() / 2
		v.retryAt = time.Now().Add(v.retryPause)
		return v.handOverErr

	case errors.Is(err, latch.ErrConflict):
		v.handOverErr = errors.New("blocked by transactions")
		return v.handOverErr

	default:
		return err
	}
}

// waitsForLog reports whether the slots are not handed over because the log is slow.
func (v *mover) waitsForLog() bool {
	return !v.slowLogSince.IsZero() && time.Since(v.slowLogSince) < maxSlowLogWait
}

// failedSlot is a slot whose hand-over failed even in a batch of its own.
type failedSlot struct {
	err     error
	pause   time.Duration
	retryAt time.Time // when it is tried again
}

// slotsNotFailed returns the slots of the copy that are not in failedSlots.
func (v *mover) slotsNotFailed() *slot.Set {
	others := *(*slot.Set)(v.copyState.Slots)
	for s := range v.failedSlots { // any order
		others.Remove(s)
	}
	return &others
}

// stuckSlotsError returns why slots stay with the old owner if all others have been moved, or nil.
func (v *mover) stuckSlotsError() error {
	if len(v.failedSlots) == 0 || v.slotsNotFailed().Len() > 0 {
		return nil
	}
	remaining := (*slot.Set)(v.copyState.Slots)
	_, first := firstSlots(remaining, 1)
	return fmt.Errorf("%d of the slots cannot move yet. Slot %d: %w", remaining.Len(), first, v.failedSlots[first].err)
}

// waitingState returns the state to report for a move that cannot proceed.
func (v *mover) waitingState() string {
	slowForTooLong := v.waitsForLog() && time.Since(v.slowLogSince) > slowLogPreemptAfter
	if v.stuckSlotsError() != nil || slowForTooLong {
		return planner.HandoverBlocked
	}
	return "waits"
}

// nextStuckSlot returns the failed slot whose backoff expired first, or nil if none may be retried yet.
func (v *mover) nextStuckSlot() (slots *slot.Set, next uint16) {
	for s := range (*slot.Set)(v.copyState.Slots).All() {
		if slots == nil || v.failedSlots[s].retryAt.Before(v.failedSlots[next].retryAt) {
			slots = slot.SetOf(s)
			next = s
		}
	}
	if time.Now().Before(v.failedSlots[next].retryAt) {
		return nil, 0
	}
	return slots, next
}

// recordFailedSlot records that a slot could not be handed over even alone. It returns the reason to report.
func (v *mover) recordFailedSlot(slotID uint16, err error) error {
	pause := failedSlotBackoff.Next(v.failedSlots[slotID].pause)
	if v.failedSlots == nil {
		v.failedSlots = make(map[uint16]failedSlot)
	}
	v.failedSlots[slotID] = failedSlot{err: err, pause: pause, retryAt: time.Now().Add(pause)}

	v.handOverErr = fmt.Errorf("transfer slot %d: %w", slotID, err)
	v.retryPause = 0
	v.batchSize = 1
	v.retryAt = time.Now().Add(handOverBackoff.Min)
	return cmp.Or(v.stuckSlotsError(), v.handOverErr)
}

// firstSlots returns the first n slots of a set, or all if n is 0, and the lowest of them.
func firstSlots(slots *slot.Set, n int) (batch *slot.Set, first uint16) {
	batch = new(slot.Set)
	count := 0
	for s := range slots.All() {
		if count == 0 {
			first = s
		}
		batch.Add(s)
		count++
		if count == n {
			break
		}
	}
	return batch, first
}

// copyRest copies the remaining changes and records after the old owner has released the slots at revision above.
func (v *mover) copyRest(ctx context.Context, above uint64, slots *slot.Set) (*logpb.TakeSlots, error) {
	last, err := v.nextRequest()
	if err != nil {
		return nil, err
	}

	next := &peerpb.CopyRequest{
		Since:   last.Since,
		Changes: true,
		After:   last.After,
		Records: slots[:],
	}
	for {
		page, err := v.requestPage(ctx, (*slot.Set)(v.copyState.Slots), next)
		switch {
		case err != nil:
			return nil, err
		case page.HistoryCompacted:
			return nil, errHistoryGone
		}

		op := &logpb.CopySlots{
			Versions:          page.Versions,
			UpTo:              page.UpTo,
			Records:           page.Records,
			ReplaceRecords:    len(next.Next) == 0,
			DedupeFloor:       page.DedupeFloor,
			CompactedRevision: page.CompactedRevision,
		}
		next.After = page.UpTo
		next.Next = page.Next
		cursor := &peerpb.CopyRequest{Since: next.Since, Changes: true, After: next.After}
		if err := v.proposePiece(ctx, op, cursor); err != nil {
			return nil, err
		}

		if !page.More && page.UpTo >= above {
			return &logpb.TakeSlots{Move: v.move.Id, Pieces: v.copyState.Pieces, Slots: slots[:]}, nil
		}
	}
}
