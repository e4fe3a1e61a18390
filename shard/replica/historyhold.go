package replica

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/revision"
)

// A history hold keeps a shard from compacting the versions from some revision on, for a slot move or for a client such as
// a backup, an archive or a mirror. The hold is replicated state, but its timer runs only in the leader's memory. So
// creating, changing and releasing a hold each take a log entry, and a plain renewal takes none.
//
// A renewal must not succeed while the entry that releases the expired hold is in flight. The lock holdTimers.expiring
// orders the two: either the renewal restarts the timer before the tick, or it waits for the release and finds no hold.

// holdTick is the resolution of the timers. They count ticks, so that holds do not expire while the process is paused.
const holdTick = time.Second

// minHistoryBytes is how much history backups may always keep, unless Retention.HistoryBytes is set.
const minHistoryBytes = 1 << 30

// holdTimers tracks the remaining time of each history hold while this replica leads. A new leader restarts every hold's
// TTL.
type holdTimers struct {
	wake chan struct{} // capacity 1: there may be a new hold
	// expiring is a lock (capacity 1) that is held from a tick until the holds that it has expired are released.
	expiring chan struct{}

	mu        sync.Mutex // guards what follows
	remaining map[uint64]time.Duration
}

// renew restarts a hold's TTL.
func (t *holdTimers) renew(id uint64, ttl time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.remaining != nil {
		t.remaining[id] = ttl
	}
}

// postponeExpiry waits until expired holds are released, and then restarts a hold's current TTL. If the hold still exists
// afterwards, it is not about to expire.
func (t *holdTimers) postponeExpiry(ctx context.Context, id uint64) error {
	select {
	case t.expiring <- struct{}{}:
		defer func() { <-t.expiring }()
	case <-ctx.Done():
		return fmt.Errorf("wait for the release of expired history holds: %w", context.Cause(ctx))
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.remaining, id) // the next tick starts from the full TTL
	return nil
}

// tick reduces the remaining time of all holds by a tick, and returns those that have expired.
func (t *holdTimers) tick(holds map[uint64]*logpb.HistoryHold) (expired []uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for id := range t.remaining {
		if holds[id] == nil {
			delete(t.remaining, id)
		}
	}

	for id, hold := range holds { // the order does not matter
		if _, counted := t.remaining[id]; !counted {
			t.remaining[id] = time.Duration(hold.TtlMs) * time.Millisecond
		}
		// Check before subtracting, because the first tick may come immediately after a renewal.
		if t.remaining[id] <= 0 {
			expired = append(expired, id)
		}
		t.remaining[id] -= holdTick
	}
	return expired
}

// HoldHistory retains the shard's history from revision since, or from the current revision if since is 0, and returns
// that revision. The hold expires unless it is renewed by the same call within ttl. A ttl of 0 releases it. If renew is
// set, a missing hold is not created. If the history cannot be held, the outcome gives the reason. HoldHistory fails with
// the same errors as Propose.
func (r *Replica) HoldHistory(
	ctx context.Context, id, since uint64, ttl time.Duration, renew bool,
) (held uint64, out *fsm.Outcome, err error) {
	if _, err := r.awaitLeadership(ctx); err != nil {
		return 0, nil, err
	}

	// Order matters: the TTL starts before the proof that no later leader has released the hold.
	if err := r.holdTimers.postponeExpiry(ctx, id); err != nil {
		return 0, nil, err
	}

	ttlMs := uint64(ttl.Milliseconds())
	startMatches := func(hold *logpb.HistoryHold) bool { return since == 0 || since == hold.Since }

	// Renewing an unchanged hold needs no log entry.
	hold := r.fsm.HistoryHolds()[id]
	if hold != nil && ttlMs == hold.TtlMs && startMatches(hold) {
		if err := r.Linearize(ctx); err != nil {
			return 0, nil, err
		}

		// Another request may have moved or ended the hold meanwhile.
		hold = r.fsm.HistoryHolds()[id]
		if hold != nil && startMatches(hold) {
			return hold.Since, &fsm.Outcome{Code: fsm.OK}, nil
		}
	}

	if renew && hold == nil {
		out = &fsm.Outcome{Code: fsm.HistoryGone, PrevRevision: r.store.State().CompactedRevision}
		return 0, out, r.Linearize(ctx)
	}
	if renew && since == 0 {
		since = hold.Since
	}

	out, err = r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Since: since, TtlMs: ttlMs})
	if err != nil || out.Code != fsm.OK {
		return 0, out, err
	}

	r.holdTimers.renew(id, ttl)
	if since == 0 {
		since = out.Revision
	}
	return since, out, nil
}

func (r *Replica) proposeHold(ctx context.Context, op *logpb.HoldHistory) (*fsm.Outcome, error) {
	cmd := &logpb.Command{Op: &logpb.Command_HoldHistory{HoldHistory: op}}
	return r.proposeOne(ctx, cmd, 0 /* above */)
}

// compactionLimit returns the revision below which no transaction, hold or recovery needs the history. The result is at
// most rev.
func (r *Replica) compactionLimit(rev uint64) uint64 {
	rev, _ = r.CompleteRevision(rev) // prepared transactions keep history
	return r.fsm.OldestHeldRevision(min(rev, r.recoveryCompactionLimit()))
}

// expireHistoryHolds releases holds that have expired or retain too much, while this replica leads in term.
func (r *Replica) expireHistoryHolds(ctx context.Context, term uint64) {
	timers := &r.holdTimers
	timers.mu.Lock()
	timers.remaining = make(map[uint64]time.Duration)
	timers.mu.Unlock()

	for ctx.Err() == nil {
		timers.expiring <- struct{}{}
		holds := r.fsm.HistoryHolds()
		for _, id := range timers.tick(holds) {
			if _, err := r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Term: term}); err == nil {
				r.logger.Info("released a history hold because it was not renewed", "hold", id)
			}
		}
		<-timers.expiring

		r.releaseOversizedHold(ctx, term, holds)
		timers.awaitTick(ctx, len(holds) > 0)
	}
}

// awaitTick waits for the next tick, or for a new hold if there are none.
func (t *holdTimers) awaitTick(ctx context.Context, hasHolds bool) {
	var tick <-chan time.Time
	if hasHolds {
		tick = time.After(holdTick)
	}
	select {
	case <-tick:
	case <-t.wake:
		// Wait out the current tick, so that existing holds do not age early.
		if hasHolds {
			select {
			case <-tick:
			case <-ctx.Done():
			}
		}
	case <-ctx.Done():
	}
}

// releaseOversizedHold releases the oldest hold if it retains too much history.
func (r *Replica) releaseOversizedHold(ctx context.Context, term uint64, holds map[uint64]*logpb.HistoryHold) {
	id, bytes, tooLarge := r.oversizedHold(holds)
	if !tooLarge {
		return
	}
	if _, err := r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Term: term}); err != nil {
		return // the next tick retries
	}

	reason := "a backup is retaining too much history: see --history-limit"
	if id == moveSourceHold || id == moveTargetHold {
		reason = "a slot move is retaining too much history"
	}
	r.logger.Warn("released a history hold because "+reason, "hold", id, "bytes", bytes)
}

// oversizedHold returns the oldest hold and how many bytes it retains beyond normal retention, and reports whether that
// exceeds the limit.
func (r *Replica) oversizedHold(holds map[uint64]*logpb.HistoryHold) (id, bytes uint64, tooLarge bool) {
	// Ties go to the lowest id, so the iteration order does not matter.
	for holdID, hold := range holds {
		if id == 0 {
			id = holdID
			continue
		}
		winsTie := hold.Since == holds[id].Since && holdID < id
		if hold.Since < holds[id].Since || winsTie {
			id = holdID
		}
	}
	if id == 0 {
		return 0, 0, false
	}

	limit := uint64(r.cfg.Retention.HistoryBytes)
	if limit == 0 {
		limit = max(r.store.Stats().Bytes, minHistoryBytes)
	}

	since := holds[id].Since
	now := r.cfg.Clock.Now()
	retainedSince := now - min(revision.FromDuration(r.cfg.Retention.History), now)
	if since >= retainedSince {
		return 0, 0, false
	}

	held := r.fsm.HistoryBytes(since)
	retained := r.fsm.HistoryBytes(retainedSince)
	bytes = held - min(retained, held)
	return id, bytes, bytes > limit
}

// DropHistoryHolds ends all history holds.
func (r *Replica) DropHistoryHolds(ctx context.Context) {
	for id := range r.fsm.HistoryHolds() {
		if _, err := r.proposeHold(ctx, &logpb.HoldHistory{Id: id}); err != nil {
			return // another node leads, or the next step tries again
		}
		r.logger.Warn("released a history hold because disks are nearly full", "hold", id)
	}
}
