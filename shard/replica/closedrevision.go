package replica

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/revision"
)

// closedRevisionLead is how far a new closed revision lies beyond the read that needs it, so that reads in the next
// second need no log entry.
const closedRevisionLead = time.Second

// closedRevisions tracks the revisions at or below which this shard will write nothing more. Reads at a closed revision
// are repeatable. Three rules ensure this for a revision T:
//
//   - This leader assigns only revisions above T to later entries.
//   - Entries in flight may have lower revisions, so CloseRevision waits for those that may write the read's keys.
//   - The next leader starts above the closed revision in the replicated state, so CloseRevision waits until that is at
//     least T.
//
// For example, the store is at revision 90, a put of key a is in flight at revision 95, and a client reads a at 100.
// Without closing, the read would miss the put, and a second read at 100 would see it. CloseRevision raises lastAssigned to
// 100, waits for the put, and waits until an applied entry has recorded a closed revision of at least 100.
//
// The proposer numbers its entries from 1. These numbers are not log indexes: inFlightWrites[i] belongs to entry number
// finishedEntries+i+1.
type closedRevisions struct {
	mu           sync.Mutex // guards what follows
	lastAssigned uint64     // last assigned or closed revision; later entries get higher ones
	maxClosed    uint64     // highest revision that was closed for a read
	compactBelow uint64     // revision below which Compact has requested to drop the history

	finishedEntries uint64        // number of entries that are no longer in flight
	inFlightWrites  []*writeSet   // keys that each entry in flight may write, oldest first
	progress        notify.Signal // signals that an entry was proposed or is no longer in flight
}

// CloseRevision makes reads at a revision repeatable. Once it has returned, no leader will write the accessed keys (all
// keys if accesses is nil) at or below the revision. If rev is 0, it closes the current revision. It returns the closed
// revision.
//
// It fails with a *consensus.NotLeaderError, ErrStopping, or the context's cause.
func (r *Replica) CloseRevision(ctx context.Context, rev uint64, accesses []conflict.Access) (uint64, error) {
	if rev != 0 && rev <= r.store.Revision() && r.mayServeReads() {
		return rev, nil // already closed: revisions rise in the log, so later writes have higher ones
	}
	l, err := r.awaitLeadership(ctx)
	if err != nil {
		return 0, err
	}

	p := r.proposer
	rev, last := p.closeRevision(l, rev, accesses)
	for {
		progress, inFlight := p.entryProgress(last)
		replicated := r.store.State().MaxClosedRevision >= rev

		// Check leadership last. When it ends, the proposer counts its entries as finished, though they may still be
		// committed, and the store may get the closed revision of the next leader, which still writes below it.
		// A leader that has just been deposed may pass this check. The revision is closed all the same: the replicated state
		// has it, and later leaders write above it.
		if !r.stillLeads(l) {
			return 0, r.NotLeader()
		}
		if !inFlight && replicated {
			return rev, nil
		}

		notify.Wake(p.queue.wake)
		if err := r.awaitProgress(ctx, progress, "close a revision of"); err != nil {
			return 0, err
		}
	}
}

// leadershipCheckInterval is how often callers that wait for the proposer check whether this replica still leads,
// because the proposer does not signal that.
const leadershipCheckInterval = 50 * time.Millisecond

// awaitProgress waits until the proposer signals progress, or until it is time to check the leadership again.
func (r *Replica) awaitProgress(ctx context.Context, progress <-chan struct{}, doing string) error {
	select {
	case <-progress:
	case <-time.After(leadershipCheckInterval):
	case <-ctx.Done():
		return fmt.Errorf("%s shard %d: %w", doing, r.id, context.Cause(ctx))
	case <-r.stopWaiting:
		return r.NotLeader()
	}
	return nil
}

// closeRevision ensures that all later entries get revisions above rev, or above the current revision if rev is 0, and
// returns the revision that it closed. last is the result of lastConflicting.
func (p *proposer) closeRevision(l *Leadership, rev uint64, accesses []conflict.Access) (closed, last uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if rev == 0 {
		rev = max(p.lastAssigned, l.floor, p.replica.store.Revision(), p.replica.cfg.Clock.Now())
	}
	p.replica.cfg.Clock.ObserveIssued(rev)
	p.lastAssigned = max(p.lastAssigned, rev)
	p.maxClosed = max(p.maxClosed, rev)
	return rev, p.lastConflicting(accesses)
}

// lastConflicting returns the number of the last in-flight entry that may write the accessed keys (any key if accesses is
// nil), or 0 if there is none. The caller holds mu.
func (p *proposer) lastConflicting(accesses []conflict.Access) uint64 {
	for i, writes := range slices.Backward(p.inFlightWrites) {
		if writes.mayWrite(accesses) {
			return p.finishedEntries + uint64(i) + 1
		}
	}
	return 0
}

// entryProgress reports whether entry number last is still in flight, and returns a channel that is closed when that
// may have changed.
func (p *proposer) entryProgress(last uint64) (progress <-chan struct{}, inFlight bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.progress.Wait(), p.finishedEntries < last
}

// removeOldestEntry removes the oldest entry in flight.
func (p *proposer) removeOldestEntry() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.finishedEntries++
	p.inFlightWrites[0] = nil // frees its groups
	p.inFlightWrites = p.inFlightWrites[1:]
	p.progress.Notify()
}

// needsOwnEntry reports whether an entry is needed although no group waits: to replicate a higher closed revision for a
// read, or a higher compaction revision for Compact. The caller holds mu.
func (p *proposer) needsOwnEntry() bool {
	state := p.replica.store.State()
	if p.maxClosed > state.MaxClosedRevision {
		return true
	}
	if p.compactBelow <= state.CompactedRevision {
		return false
	}
	return p.replica.compactionLimit(p.compactBelow) > state.CompactedRevision
}

// closedRevisionToWrite returns the closed revision that the next entry should carry, or 0 if none is needed. The revision
// is extended early, once half of its lead is used up. The caller holds mu.
func (p *proposer) closedRevisionToWrite() uint64 {
	needed := p.maxClosed + revision.FromDuration(closedRevisionLead/2)
	if p.maxClosed == 0 || needed <= p.replica.store.State().MaxClosedRevision {
		return 0
	}
	return p.maxClosed + revision.FromDuration(closedRevisionLead)
}

// hasReasonForEntry reports whether to propose an entry. waiting is true if any groups are queued.
func (p *proposer) hasReasonForEntry(waiting bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return waiting || p.needsOwnEntry()
}
