package consensus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/shard/member"
)

// A new leader serves only once it has applied its log, and a follower can store entries much faster than it applies them. So
// every transfer first waits for its successor, while the leader keeps serving.
//
// Under load, a follower has never applied everything. The leader therefore waits in rounds. Each takes the entries that the
// successor knows to be committed as its target. Once it reaches a target within catchUpRound, what has arrived meanwhile is
// little enough.
//
// A successor that applies no faster than clients write would never get there. If its backlog has not shrunk in a
// catchUpPeriod, the leader holds back new entries for a throttledRound after each round. If that does not help either, the
// transfer fails.

const (
	catchUpRound   = 100 * time.Millisecond
	throttledRound = 400 * time.Millisecond
	catchUpPeriod  = 2 * time.Second
	// catchUpTimeout limits one attempt, so that the caller can reconsider its choice.
	catchUpTimeout = 30 * time.Second
	// pollInterval is the pause between two checks of a successor's progress.
	pollInterval = 10 * time.Millisecond
	// hasAppliedTimeout keeps an unresponsive node from delaying the choice of a successor.
	hasAppliedTimeout = 300 * time.Millisecond
	// maxTimerCheckpointAge is how long a transfer may wait before it checkpoints the timers again.
	maxTimerCheckpointAge = 500 * time.Millisecond
)

// catchUp is a leader's wait for its successor to apply the log.
type catchUp struct {
	group     *Group
	engine    *engine
	term      uint64
	successor string // replica id

	applied      uint64       // latest index that the successor has reported
	periodStart  catchUpState // zero until the first round has ended
	throttles    bool
	resumeWrites func() // nil unless new entries are held back
}

// catchUpState is a sample of the successor's progress.
type catchUpState struct {
	at           time.Time
	applied      uint64
	backlogBytes int64
	isSizeKnown  bool // the leader's log has all of the backlog
}

func (g *Group) newCatchUp(e *engine, successor string) *catchUp {
	return &catchUp{group: g, engine: e, term: e.raft.CurrentTerm(), successor: successor}
}

// HasApplied reports whether the voter on a node has applied the log, so that a transfer to it would not have to wait.
func (g *Group) HasApplied(ctx context.Context, node string) bool {
	ctx, cancel := context.WithTimeout(ctx, hasAppliedTimeout)
	defer cancel()

	e := g.engine.Load()
	id := e.followingVoter(node)
	return id != "" && g.newCatchUp(e, id).round(ctx, catchUpRound) == nil
}

// transferOnceApplied waits until the successor has applied the log, and then transfers leadership. Every transfer passes here.
func (g *Group) transferOnceApplied(ctx context.Context, e *engine, id string, confirm func() error) error {
	c := g.newCatchUp(e, id)
	defer c.releaseWrites()
	if err := c.awaitWithFreshTimers(ctx); err != nil {
		return err
	}
	return g.drainAndTransfer(ctx, e, id, confirm)
}

// awaitWithFreshTimers is await, but renews the caller's checkpoint of the timers if the wait has outdated it.
func (c *catchUp) awaitWithFreshTimers(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, catchUpTimeout, errBacklog)
	defer cancel()

	began := time.Now()
	if err := c.await(ctx); err != nil || time.Since(began) <= maxTimerCheckpointAge {
		return err
	}
	c.releaseWrites()
	c.group.cfg.CheckpointTimers(ctx)
	return c.await(ctx)
}

// await returns nil once the successor has applied the log. New entries may then be held back, until releaseWrites.
func (c *catchUp) await(ctx context.Context) error {
	for {
		err := c.round(ctx, catchUpRound)
		if errors.Is(err, errBacklog) && c.throttles {
			err = c.roundWithoutWrites(ctx)
		}
		if !errors.Is(err, errBacklog) || ctx.Err() != nil {
			return err
		}

		c.releaseWrites()
		if err := c.checkProgress(); err != nil {
			return err
		}
	}
}

// roundWithoutWrites holds back new entries for a round. It abandons a slow query, because the writes would wait for it too.
func (c *catchUp) roundWithoutWrites(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, throttledRound, errBacklog)
	defer cancel()
	c.resumeWrites = c.engine.peers.BeginTransfer()
	return c.round(ctx, throttledRound)
}

// round fails with errBacklog unless the successor reaches the current target within limit. The last query may take longer.
func (c *catchUp) round(ctx context.Context, limit time.Duration) error {
	target, err := c.target()
	if err != nil {
		return err
	}

	for end := time.Now().Add(limit); c.engine.leads(c.term); {
		if err := c.queryApplied(ctx); err != nil {
			return err
		}
		if c.applied >= target {
			return nil
		}
		if notify.Pause(ctx, pollInterval) != nil {
			return context.Cause(ctx)
		}
		if time.Now().After(end) {
			return fmt.Errorf("%w: index %d of %d", errBacklog, c.applied, target)
		}
	}
	return raft.ErrNotLeader
}

// target returns the last entry that the leader has applied, and that the successor knows to be committed. An idle leader
// takes up to twice Timing.Commit to tell it of later ones.
func (c *catchUp) target() (uint64, error) {
	applied := c.group.cfg.Store.AppliedIndex()
	commit, ok := c.engine.peers.KnownCommit(c.successor, c.term)
	if !ok || commit >= applied {
		return applied, nil
	}
	return c.group.cfg.Log.LastCommandIndex(commit)
}

func (c *catchUp) queryApplied(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timing.PeerTimeout, errSilentSuccessor)
	defer cancel()
	applied, err := c.group.cfg.AppliedIndexOn(ctx, member.Parse(c.successor).Node)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	c.applied = applied
	return nil
}

// checkProgress starts to throttle if the backlog has not shrunk in the last catchUpPeriod. It fails if the successor has
// applied nothing in that time, or if throttling has not helped.
func (c *catchUp) checkProgress() error {
	before := c.periodStart
	if time.Since(before.at) < catchUpPeriod {
		return nil
	}
	now := catchUpState{at: time.Now(), applied: c.applied}
	now.backlogBytes, now.isSizeKnown = c.group.cfg.Log.BytesAfter(c.applied)
	c.periodStart = now

	fallsBehind := before.isSizeKnown && now.isSizeKnown && now.backlogBytes >= before.backlogBytes
	switch {
	case before.at.IsZero():
	case now.applied == before.applied:
		return fmt.Errorf("%w: it has stopped at index %d", errBacklog, now.applied)
	case fallsBehind && c.throttles:
		return fmt.Errorf("%w: it is much slower than the writes", errBacklog)
	case fallsBehind:
		c.throttles = true
		c.group.logger.Info("throttling writes until the next leader has applied the log", "replica", c.successor, "bytes", now.backlogBytes)
	}
	return nil
}

// releaseWrites lets the leader start entries again.
func (c *catchUp) releaseWrites() {
	if c.resumeWrites == nil {
		return
	}
	c.resumeWrites()
	c.resumeWrites = nil
	c.group.cfg.OnLeadershipChange()
}
