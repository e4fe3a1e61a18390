package consensus

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/member"
)

// The log is trimmed once it exceeds the retention by 1/trimDivisor.
const trimDivisor = 4

// On a nearly full disk, the log keeps this fraction (1/n) of the usual retention. Reachable followers still get the
// entries that they lack. The log for the others is trimmed later, because a snapshot may not fit on the disk.
const fullDiskDivisor = 8

// trimInterval is how often a group checks whether followers still need its log, or whether one with a full disk needs
// a snapshot. While nothing is written, no checkpoint triggers that.
const trimInterval = 5 * time.Second

// trim truncates the log after the store's checkpoints, until ctx is done.
func (g *Group) trim(ctx context.Context) {
	defer g.cfg.Backlog.reserve(g, 0 /* bytes */)

	firstPass := true
	for {
		var tick <-chan time.Time
		mustPoll := firstPass || g.diskFull.Load() || g.cfg.Backlog.hasReserved(g) || len(g.FullFollowers()) > 0
		if mustPoll {
			tick = time.After(trimInterval)
		}
		firstPass = false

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
//
// For example, the log has entries 1 to 2000 and the retention is 400 entries, which allows trimming up to 1600. A
// checkpoint at 1500 lowers that to 1499, and a reachable follower whose log ends at 1200 to 1199 (see trimmableUpTo).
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

	trailing, minExcess := g.updateRetention()

	wanted := last - min(last, trailing)
	if g.diskFull.Load() && wanted >= meta.Index+minExcess {
		g.cfg.Store.CheckpointSoon() // the log may take up the space that this replica needs to accept entries
	}

	// The checkpoint's own entry stays: Raft reads it to resume replication after sending that checkpoint as a snapshot.
	// A restarted Raft object replays the log from an earlier checkpoint, so it can be behind the store.
	dispensable := min(meta.Index-1, g.engine.Load().raft.AppliedIndex())
	g.cfg.Log.SetDispensable(dispensable)
	upTo := g.trimmableUpTo(min(wanted, dispensable))
	if upTo < first+minExcess {
		return nil
	}
	return g.cfg.Log.DeleteRange(first, upTo)
}

// retainedBytes returns how much log the shard retains with the slots that it owns now.
func (g *Group) retainedBytes() int64 {
	keep := g.cfg.Retention
	if keep.MaxBytes != nil {
		keep.Bytes = min(keep.Bytes, keep.MaxBytes())
	}
	owned := g.cfg.Store.State().Slots
	if owned == nil {
		return keep.Bytes
	}
	return max(keep.Bytes, keep.AllSlotsBytes*int64(owned.Len())/slot.Count)
}

// updateRetention refreshes g.diskFull. It returns how many trailing entries to retain, and how many more the log must have
// for trimming to be worthwhile.
func (g *Group) updateRetention() (trailing, minExcess uint64) {
	keep := g.cfg.Retention
	trailing = min(g.cfg.Log.EntriesWithinBytes(g.retainedBytes()), keep.Entries)
	trailing = max(trailing, keep.MinEntries)

	alone := len(g.Configuration().Members) == 1
	g.diskFull.Store(g.cfg.MustTrimLog(alone))
	if g.diskFull.Load() && !g.expectsFollower() {
		reduced := g.cfg.Log.EntriesWithinBytes(keep.Bytes / fullDiskDivisor)
		trailing = min(trailing, max(reduced, 1))
	}

	// If a follower with a full disk needs a snapshot, trim as much as possible so that Raft sends one.
	l := g.leadership.Load()
	needsSnapshot := func(id member.ID) bool { return g.needsSnapshot(l, id) }
	if l != nil && slices.ContainsFunc(g.FullFollowers(), needsSnapshot) {
		return 1, 0
	}
	return trailing, trailing / trimDivisor
}
