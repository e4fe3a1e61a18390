package watch

import (
	"bytes"
	"context"
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A client holds an event of a cross-shard watch until all other shards are complete up to its revision, which costs it a
// request to each node. If several clients watch the range, the node with the event probes its peers once for all of them, and
// sends the result along. Clients still request whatever the result does not cover.
const (
	minProbeFeeds = 4
	// minProbeGap is the time without cross-shard events that must precede a probe. Busy shards report progress by themselves.
	minProbeGap = 5 * time.Millisecond
	// If a probe delays events for probeTimeout, probing is suspended for probeBackoff.
	probeTimeout = 50 * time.Millisecond
	probeBackoff = time.Second
	// These bound the work of a probe on each shard, and on each feed.
	maxProbedKeys    = 1024
	maxProbedWatches = 16
)

// probe finds the shards that are quiet in a key range: they have no change in it between some revision and an event's
// revision, and will get none. For example, a probe for an event at revision 120 finds that shard 2 is quiet since 80. A
// client that has all of that shard's changes up to 80 then knows that it has them up to 120.
type probe struct {
	quiet *kvdpb.QuietRange // its shards are set before done is closed
	done  chan struct{}
}

// probeIfUseful starts a probe for the range of a watch, whose event at rev has woken feeds. The caller holds mu.
func (d *dispatcher) probeIfUseful(w *watch, rev uint64, woken []*feed) {
	ds := d.dispatchers
	now := time.Now()
	wasIdle := now.Sub(d.lastMultiShardEvent) >= minProbeGap
	d.lastMultiShardEvent = now
	useful := len(woken) >= minProbeFeeds && wasIdle
	available := ds.ProbePeers != nil && !now.Before(d.noProbeUntil)
	if !useful || !available {
		return
	}

	p := &probe{
		quiet: &kvdpb.QuietRange{Start: w.start, End: w.end, Revision: rev},
		done:  make(chan struct{}),
	}
	for _, f := range woken {
		f.pendingProbe.Store(p)
	}

	ds.goroutines.Go(func() {
		defer close(p.done)
		ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
		defer cancel()
		p.quiet.Shards = ds.ProbePeers(ctx, p.quiet)
		ds.closedRevisions.closeAndWait(ctx, rev) // the event reports this node's shards too
		if ctx.Err() != nil {
			d.mu.Lock()
			defer d.mu.Unlock()
			d.noProbeUntil = time.Now().Add(probeBackoff)
		}
	})
}

// QuietShards closes the revision of a peer's probe, and returns the watched shards of this node that are quiet in its range.
func (ds *Dispatchers) QuietShards(ctx context.Context, q *kvdpb.QuietRange) (quiet []*kvdpb.QuietShard) {
	ds.closedRevisions.closeAndWait(ctx, q.Revision)
	for _, d := range ds.list() {
		// Check these before reading the store: with the revision closed and no intent, the store has every change up to it.
		if !d.isRevisionClosed(q.Revision) || d.shard.HasConflict(q.Revision, conflict.Range(q.Start, q.End, false /* write */)) {
			continue
		}

		// A client has to hear from this dispatcher directly first, which is how it detects a rollback.
		d.firstProbedRevision.CompareAndSwap(0, q.Revision)
		unchangedAbove := d.shard.Store().UnchangedAbove(q.Start, q.End, maxProbedKeys)
		since := max(unchangedAbove, d.firstProbedRevision.Load())
		if since < q.Revision && d.shard.Store().LayoutRevision() == d.layoutRevision {
			quiet = append(quiet, &kvdpb.QuietShard{Shard: d.shard.ID(), Layout: d.layoutRevision, Since: since})
		}
	}
	return quiet
}

// awaitProbe waits for the feed's pending probe and returns its result, or nil if it has no use for one.
func (s *sender) awaitProbe() *kvdpb.QuietRange {
	p := s.pendingProbe.Swap(nil)
	if p == nil || !s.wantsProbe(p.quiet) {
		return nil
	}
	<-p.done // within probeTimeout
	return p.quiet
}

// wantsProbe reports whether the feed watches exactly the probed range, and so may see the result. It is false if the feed
// has a single-slot watch, which the probe would delay needlessly.
func (s *sender) wantsProbe(q *kvdpb.QuietRange) (found bool) {
	if len(s.syncedWatches.all) > maxProbedWatches {
		return false
	}
	for w := range s.syncedWatches.all {
		if !w.spansShards {
			return false
		}
		if !found {
			found = bytes.Equal(w.start, q.Start) && bytes.Equal(w.end, q.End)
		}
	}
	return found
}
