package replica

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/revision"
)

// holdTick is the resolution of the timers. They count ticks, so that holds do not expire while the process is paused.
const holdTick = time.Second

// minHistoryBytes is how much history backups may always keep, unless Retention.HistoryBytes is set.
const minHistoryBytes = 1 << 30

// holdTimers has the remaining time of each history hold, while this replica leads. A new leader gives each hold its
// whole TTL again.
type holdTimers struct {
	wake chan struct{} // capacity 1: there may be a new hold

	mu        sync.Mutex // guards what follows
	remaining map[uint64]time.Duration
}

// renew gives a hold its whole TTL again.
func (t *holdTimers) renew(id uint64, ttl time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.remaining != nil {
		t.remaining[id] = ttl
	}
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
		t.remaining[id] -= holdTick
		if t.remaining[id] <= 0 {
			expired = append(expired, id)
		}
	}
	return expired
}

// HoldHistory keeps the shard's history from a revision on, and returns that revision. If since is 0, it is the present
// one. The hold expires unless the same call renews it within ttl; a ttl of 0 ends it. If renew is set, only an
// existing hold is renewed, and no new one is created. If the history cannot be held, the outcome has the reason.
// HoldHistory fails with the same errors as Propose.
func (r *Replica) HoldHistory(ctx context.Context, id, since uint64, ttl time.Duration, renew bool) (held uint64, out *fsm.Outcome, err error) {
	if _, err := r.awaitLeadership(ctx); err != nil {
		return 0, nil, err
	}

	ms := uint64(ttl.Milliseconds())
	hold := r.fsm.HistoryHolds()[id]
	if hold != nil && ms == hold.TtlMs && (since == 0 || since == hold.Since) {
		// Order matters: the TTL starts before the proof that no later leader has released the hold.
		r.holdTimers.renew(id, ttl)
		if err := r.Linearize(ctx); err != nil {
			return 0, nil, err
		}

		// Another request may have moved or ended the hold meanwhile.
		hold = r.fsm.HistoryHolds()[id]
		if hold != nil && (since == 0 || since == hold.Since) {
			return hold.Since, &fsm.Outcome{Code: fsm.OK}, nil
		}
	}

	if renew && hold == nil {
		return 0, &fsm.Outcome{Code: fsm.HistoryGone, PrevRevision: r.store.State().CompactedRevision}, r.Linearize(ctx)
	}
	if renew && since == 0 {
		since = hold.Since
	}

	out, err = r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Since: since, TtlMs: ms})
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
	return r.proposeOne(ctx, &logpb.Command{Op: &logpb.Command_HoldHistory{HoldHistory: op}}, 0)
}

// compactionLimit returns the revision below which no transaction, hold or recovery needs the history. The result is at
// most rev.
func (r *Replica) compactionLimit(rev uint64) uint64 {
	rev, _ = r.CompleteRevision(rev) // prepared transactions keep history
	return r.fsm.OldestHeldRevision(min(rev, r.recoveryCompactionLimit()))
}

// expireHistoryHolds ends the holds that are not renewed or keep too much, while this replica leads in term.
func (r *Replica) expireHistoryHolds(ctx context.Context, term uint64) {
	timers := &r.holdTimers
	timers.mu.Lock()
	timers.remaining = make(map[uint64]time.Duration)
	timers.mu.Unlock()

	for ctx.Err() == nil {
		holds := r.fsm.HistoryHolds()
		for _, id := range timers.tick(holds) {
			if _, err := r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Term: term}); err == nil {
				r.logger.Info("released a history hold because it was not renewed", "hold", id)
			}
		}

		if id, bytes, tooLarge := r.oversizedHold(holds); tooLarge {
			if _, err := r.proposeHold(ctx, &logpb.HoldHistory{Id: id, Term: term}); err == nil {
				reason := "a backup is retaining too much history: see --history-limit"
				if id == moveSourceHold || id == moveTargetHold {
					reason = "a slot move is retaining too much history"
				}
				r.logger.Warn("released a history hold because "+reason, "hold", id, "bytes", bytes)
			}
		}

		var tick <-chan time.Time
		if len(holds) > 0 {
			tick = time.After(holdTick)
		}
		select {
		case <-tick:
		case <-timers.wake:
			if len(holds) > 0 { // the new hold is counted from the next tick on
				select {
				case <-tick:
				case <-ctx.Done():
				}
			}
		case <-ctx.Done():
		}
	}
}

// oversizedHold returns the oldest hold if it keeps more history than backups may, beyond what the shard keeps anyway.
func (r *Replica) oversizedHold(holds map[uint64]*logpb.HistoryHold) (id, bytes uint64, tooLarge bool) {
	for holdID, hold := range holds { // any order: the lowest id decides between equally old holds
		if id == 0 || hold.Since < holds[id].Since || (hold.Since == holds[id].Since && holdID < id) {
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

	held, retained := r.fsm.HistoryBytes(since), r.fsm.HistoryBytes(retainedSince)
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
