package replica

import (
	"context"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
)

// Compact drops the shard's history below a revision, except for the newest version of each key. It returns the oldest
// revision that can still be read. That may be an earlier one, because prepared transactions and backups keep history.
// It fails with the same errors as CloseRevision.
func (r *Replica) Compact(ctx context.Context, below uint64) (oldest uint64, err error) {
	l, err := r.awaitLeadership(ctx)
	if err != nil {
		return 0, err
	}

	r.FlushIntents(ctx, conflict.Everything())
	p := r.proposer
	below = r.compactionLimit(min(below, r.store.Revision()))
	p.compactSoon(below)

	for {
		if !r.stillLeads(l) {
			return 0, r.NotLeader()
		}
		progress, _ := p.entryProgress(0 /* last */)
		below = r.compactionLimit(below) // a new hold may need more history
		if oldest := r.store.State().CompactedRevision; oldest >= below {
			return oldest, nil
		}

		notify.Wake(p.queue.wake)
		if err := r.awaitProgress(ctx, progress, "compact"); err != nil {
			return 0, err
		}
	}
}

// compactSoon makes the next entry drop the history below a revision.
func (p *proposer) compactSoon(below uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.compactBelow = max(p.compactBelow, below)
}

// AdvanceRevision writes a no-op command that consumes a revision. The store removes superseded versions from the data
// file only once there is a later revision.
func (r *Replica) AdvanceRevision(ctx context.Context) error {
	noop := &logpb.Command{Op: &logpb.Command_Settle{Settle: &logpb.Settle{}}}
	_, err := r.proposeOne(ctx, noop, 0 /* above */)
	return err
}
