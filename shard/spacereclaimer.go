package shard

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/store"
)

// fullDiskHistory is how much history a shard keeps while the disk of one of its replicas is nearly full.
const fullDiskHistory = 5 * time.Second

// spaceReclaimer frees disk space when disks are nearly full. Only one goroutine may use it.
type spaceReclaimer struct {
	*disk
	advancedTo        map[uint32]uint64 // revision to which each idle shard was last advanced
	lastWrite         map[uint32]uint64 // revision of each shard before it was advanced
	reserveWasTouched bool              // value of reserveTouched at the last step
}

// runReclaimer frees disk space on demand until ctx is done.
func (d *disk) runReclaimer(ctx context.Context) {
	r := spaceReclaimer{disk: d, advancedTo: make(map[uint32]uint64), lastWrite: make(map[uint32]uint64)}
	for {
		select {
		case <-ctx.Done():
			return
		case <-d.reclaimSoon:
		}
		r.reclaimOnce(ctx)
		_ = notify.Pause(ctx, fullDiskCheckInterval)
	}
}

// reclaimOnce moves leadership off a full disk, and trims logs and history.
func (r *spaceReclaimer) reclaimOnce(ctx context.Context) {
	limits := r.limits.Load()
	var movable []*Replica // shards that other nodes have the space to lead
	if r.fullReason() != "" {
		movable = slices.DeleteFunc(slices.Clone(r.replicas.all()), func(rep *Replica) bool {
			return limits.blockedEverywhere(rep.ID())
		})
	}

	r.declineLead.set(declineDiskFull, len(movable) > 0)
	if len(movable) > 0 {
		transferCtx, cancel := context.WithTimeout(ctx, handOverTimeout)
		_ = eachConcurrently(movable, func(rep *Replica) error { return r.handOver(transferCtx, rep) })
		cancel()
	}

	touched := r.reserveTouched()
	for _, rep := range r.replicas.all() {
		if touched && !r.reserveWasTouched {
			rep.TrimLogSoon() // it may keep less now
		}
		shortHistory := limits != nil && limits.shortHistory[rep.ID()]
		rep.Store().ShrinkEagerly(shortHistory)
		needsSpace := shortHistory || touched
		if needsSpace && rep.IsLeader() {
			dropHolds := limits != nil && limits.dropHolds[rep.ID()]
			r.dropHistory(ctx, rep, dropHolds)
		}
	}
	r.reserveWasTouched = touched
}

// dropHistory compacts a shard that this node leads down to fullDiskHistory, so that deleted keys stop taking up space. If
// dropHolds is set, it also drops the history holds of backups, which matter less than a working cluster.
func (r *spaceReclaimer) dropHistory(ctx context.Context, rep *Replica, dropHolds bool) {
	ctx, cancel := context.WithTimeout(ctx, diskCheckIntervalMax)
	defer cancel()
	compactedRevision := r.clock.Now() - revision.FromDuration(fullDiskHistory)

	// The store drops history in whole segments, and keeps the one with the shard's last revision. An idle shard needs a new
	// revision as soon as the rest can be dropped. After clocks were set back, revisions rise only with writes, so it needs
	// new ones until then, too.
	last := rep.Store().Revision()
	idle := last == r.advancedTo[rep.ID()]
	if !idle {
		r.lastWrite[rep.ID()] = last
	}

	wall, issued := r.clock.Reading()
	clockSetBack := revision.Time(issued).Sub(wall) > hlc.MaxAhead
	needsNewRevision := clockSetBack
	if store.HistoryDropped(r.lastWrite[rep.ID()], compactedRevision) {
		needsNewRevision = !idle
	}

	if needsNewRevision {
		if err := rep.AdvanceRevision(ctx); err != nil {
			return // another node leads, or the next step tries again
		}
		r.advancedTo[rep.ID()] = rep.Store().Revision()
	}

	if dropHolds {
		rep.DropHistoryHolds(ctx)
	}
	_, _ = rep.Compact(ctx, compactedRevision)
}
