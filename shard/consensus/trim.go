package consensus

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/shard/member"
)

// The log is cut once it exceeds the retention by this part (1/n).
const trimDivisor = 4

// On a nearly full disk, the log keeps this fraction (1/n) of the usual retention. Reachable followers still get the
// entries that they lack. The log for the others is trimmed later, because a snapshot may not fit on the disk.
const fullDiskDivisor = 8

// trimInterval is how often a group checks whether followers still need its log, or whether one with a full disk needs
// a snapshot. While nothing is written, no checkpoint triggers that.
const trimInterval = 5 * time.Second

// trim cuts the log after the store's checkpoints, until ctx is done.
func (g *Group) trim(ctx context.Context) {
	defer g.cfg.Backlog.reserve(g, 0)
	for started := false; ; started = true {
		var tick <-chan time.Time
		if !started || g.diskFull.Load() || g.cfg.Backlog.hasReserved(g) || len(g.FullFollowers()) > 0 {
			tick = time.After(trimInterval)
		}
		select {
		case <-ctx.Done():
			return
		case <-g.cfg.Checkpointed:
		case <-tick:
		}
		if err := g.trimOnce(); err != nil && ctx.Err() == nil {
			g.logger.Warn("failed to truncate the raft log", "error", err)
		}
	}
}

// trimOnce truncates the log if it is long enough, at most up to the last checkpoint. It bypasses Raft, which truncates
// only after a snapshot of the applied index: that would cost a second checkpoint right after the first.
func (g *Group) trimOnce() error {
	g.trimLock <- struct{}{}
	defer func() { <-g.trimLock }()

	meta := g.cfg.Store.CheckpointMeta()
	if meta.Index == 0 {
		return nil
	}
	g.cfg.Log.SetSnapshot(meta.Index, meta.Term)

	first, err := g.cfg.Log.FirstIndex()
	if err != nil {
		return err
	}
	last, err := g.cfg.Log.LastIndex()
	if err != nil {
		return err
	}

	// Decide how many trailing entries to retain.
	keep := g.cfg.Retention
	trailing := max(min(g.cfg.Log.EntriesWithinBytes(keep.Bytes), keep.Entries), keep.MinEntries)
	g.diskFull.Store(g.cfg.MustTrimLog(len(g.Configuration().Members) == 1))
	if g.diskFull.Load() && !g.expectsFollower() {
		trailing = min(trailing, max(g.cfg.Log.EntriesWithinBytes(keep.Bytes/fullDiskDivisor), 1))
	}
	minExcess := trailing / trimDivisor
	if l := g.leadership.Load(); l != nil && slices.ContainsFunc(g.FullFollowers(), func(id member.ID) bool { return g.needsSnapshot(l, id) }) {
		trailing, minExcess = 1, 0
	}

	wanted := last - min(last, trailing)
	if g.diskFull.Load() && wanted >= meta.Index+minExcess {
		g.cfg.Store.CheckpointSoon() // the log may take up the space that this replica needs to accept entries
	}

	// The checkpoint's own entry stays: Raft reads it to resume replication after sending that checkpoint as a snapshot.
	// A restarted Raft object replays the log from an earlier checkpoint, so it can be behind the store.
	upTo := g.trimmableUpTo(min(wanted, meta.Index-1, g.engine.Load().raft.AppliedIndex()))
	if upTo < first+minExcess {
		return nil
	}
	return g.cfg.Log.DeleteRange(first, upTo)
}
