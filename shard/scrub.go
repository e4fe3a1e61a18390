package shard

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/store"
)

const (
	// DefaultScrubInterval is the default of Config.ScrubInterval. With 12 GiB, the scrub reads 3.4 MiB/s.
	DefaultScrubInterval = time.Hour
	// MinScrubInterval is the lowest value of Config.ScrubInterval.
	MinScrubInterval = time.Second

	// verifyRetryPause is the pause after a verification that could not run.
	verifyRetryPause = time.Second

	// StepVerify is passed to Config.OnTxnStep before a data file is verified in the background.
	StepVerify TxnStep = "verify a data file"
)

// unverifiedReplicas returns the open replicas whose data files are neither verified nor known to be corrupt.
func (n *Node) unverifiedReplicas() []*Replica {
	return slices.DeleteFunc(slices.Clone(n.replicas.all()), func(r *Replica) bool {
		return r.Store().Verified() || r.Store().Err() != nil
	})
}

// verifyFiles verifies the data files that were too large to be verified when they were opened, one at a time, until ctx
// is done. It starts with the leaders' files, which already serve.
func (n *Node) verifyFiles(ctx context.Context) {
	for ctx.Err() == nil {
		changed := n.replicas.changed()
		unverified := n.unverifiedReplicas()
		if len(unverified) == 0 {
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}

		r := unverified[max(slices.IndexFunc(unverified, (*Replica).IsLeader), 0)]
		n.cfg.OnTxnStep(StepVerify)
		began := time.Now()
		err := r.Store().Verify(ctx)
		if err == nil {
			n.logger.Info("verified the data file", "shard", r.ID(), "seconds", time.Since(began).Seconds())
		} else if n.logUnlessStopped(ctx, r, "cannot verify the data file; will retry", err) {
			_ = notify.Pause(ctx, verifyRetryPause) // the loop checks ctx
		}
	}
}

// scrubFiles verifies every data file once per Config.ScrubInterval, until ctx is done. It spreads the work evenly over
// that time, by reading one part of each file per step.
func (n *Node) scrubFiles(ctx context.Context) {
	tick := time.NewTicker(n.cfg.ScrubInterval / store.ScrubParts)
	defer tick.Stop()

	for part := 0; ; part = (part + 1) % store.ScrubParts {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		for _, r := range n.replicas.all() {
			if !r.Store().Verified() {
				continue
			}
			if err := r.Store().Scrub(ctx, part); err != nil {
				n.logUnlessStopped(ctx, r, "cannot scrub the data file", err)
			}
		}
	}
}

// logUnlessStopped logs an error of a store and returns true, unless the node or the store has stopped. A failed store
// has reported its failure itself.
func (n *Node) logUnlessStopped(ctx context.Context, r *Replica, message string, err error) (logged bool) {
	if ctx.Err() != nil || errors.Is(err, store.ErrClosed) || errors.Is(err, store.ErrFailed) {
		return false
	}
	n.logger.Warn(message, "shard", r.ID(), "error", err)
	return true
}

// pruneQuarantine deletes the corrupt files that are no longer needed. A file may be the last copy of its data until the
// local replica has been repaired, or the shard's replicas are all on other nodes.
func (n *Node) pruneQuarantine() {
	n.quarantine.prune(n.disk.hasLessThan(n.disk.dir, lowThresholdLater), func(shard uint32) bool {
		if r, isOpen := n.replicas.get(shard); isOpen {
			return !r.Store().Verified() || r.Corruption() != nil
		}
		m := n.Map()
		isLocal := func(member *kvdpb.Member) bool { return member.Node == n.cfg.Node }
		return m.Epoch == 0 || n.IsRemoved() || slices.ContainsFunc(m.Members(shard), isLocal)
	})
}
