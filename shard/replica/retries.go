package replica

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard/consensus"
)

// retryAge is how old a write's first attempt must be before the outcomes of earlier attempts are looked up. Clients wait
// longer than this before they retry, and most writes complete earlier, so they need no lookup.
const retryAge = timing.RetryLookup

// recordedOutcomes returns the outcomes of the commands that earlier attempts have executed, by position. It waits for
// attempts whose entry is in flight: another entry would have no effect, but would wait for the disk behind the first
// one.
func (r *Replica) recordedOutcomes(ctx context.Context, g *logpb.Group) (map[int]fsm.Outcome, error) {
	if g.ClientId == 0 || r.cfg.Clock.Since(g.FirstRev) < retryAge {
		return nil, nil
	}
	if err := r.proposer.awaitAttempts(ctx, g); err != nil {
		return nil, err
	}

	var outcomes map[int]fsm.Outcome
	for i, c := range g.Commands {
		if out, ok := r.fsm.RecordedOutcomeOf(g.ClientId, c); ok {
			if outcomes == nil {
				outcomes = make(map[int]fsm.Outcome, len(g.Commands))
			}
			outcomes[i] = out
		}
	}
	return outcomes, nil
}

// awaitAttempts returns once no entry in flight has an earlier attempt of the group's commands. If ctx ends first, the
// error is consensus.ErrOutcomeUnknown, because they may still be executed.
func (p *proposer) awaitAttempts(ctx context.Context, g *logpb.Group) error {
	last := p.lastAttempt(g)
	for {
		progress, inFlight := p.entryProgress(last)
		if !inFlight {
			return nil
		}
		if err := p.replica.awaitProgress(ctx, progress, "wait for an earlier attempt in"); err != nil {
			return fmt.Errorf("%w: %w", consensus.ErrOutcomeUnknown, err)
		}
	}
}

// lastAttempt returns the number of the last in-flight entry that contains one of the group's commands, or 0 if there is
// none.
func (p *proposer) lastAttempt(g *logpb.Group) uint64 {
	attempts := make(map[uint64]bool, len(g.Commands))
	for _, c := range g.Commands {
		attempts[c.Seq] = c.Seq != 0
	}
	isAttempt := func(c *logpb.Command) bool { return attempts[c.Seq] }

	p.mu.Lock()
	defer p.mu.Unlock()
	for i, entry := range slices.Backward(p.inFlightWrites) {
		for _, other := range entry.groups {
			if other.ClientId == g.ClientId && slices.ContainsFunc(other.Commands, isAttempt) {
				return p.finishedEntries + uint64(i) + 1
			}
		}
	}
	return 0
}

// HasOutcome reports whether this replica has recorded the outcome of a write.
func (r *Replica) HasOutcome(clientID, seq uint64) bool {
	_, ok := r.fsm.RecordedOutcome(clientID, seq)
	return ok
}

// minMemoRetention is how long memos are retained under any load: a shard that has had to drop a younger one accepts no new
// memos, because it cannot tell them from retries.
const minMemoRetention = time.Minute

func (r *Replica) memoRetention() time.Duration {
	return min(minMemoRetention, r.cfg.Retention.Dedupe/2)
}

// MaxFloorForMemos returns the highest dedupe floor at which a missing memo counts as new.
func (r *Replica) MaxFloorForMemos() uint64 {
	now := r.cfg.Clock.Now()
	floor := now - min(now, revision.FromDuration(r.memoRetention()))

	// While revisions are ahead of the clocks, they rise only with writes. Records expire in real time nevertheless.
	floor = max(floor, r.proposer.beyondMemoRetention.Load())

	// A restore raises the floor without dropping a memo, and compacts the history to exactly that revision. The number of
	// records alone proves nothing: it falls when slots move or clients acknowledge their writes.
	state := r.store.State()
	if state.DedupeFloor == state.CompactedRevision && !r.fsm.DedupeIsCrowded() {
		return max(floor, state.DedupeFloor)
	}
	return floor
}
