package watch

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
)

// unresolvedIntents are the prepared transactions of a shard, and the feeds that they block. When such a transaction is
// executed, it may write at revisions that the dispatcher has passed already. So a feed with a watch for its keys stops at
// the revision at which the transaction was prepared. All other feeds go on.
type unresolvedIntents map[fsm.TxnID]*unresolvedIntent

type unresolvedIntent struct {
	fsm.IntentInfo
	blockedFeeds          map[*feed]struct{} // that wait for it
	blocksMultiShardWatch bool               // one of the blocked watches has keys on other shards, too
}

// blockFeedOf blocks the feed of a watch if an intent may write into the watch's range.
func (u unresolvedIntents) blockFeedOf(w *watch) {
	for _, in := range u {
		if in.mayWrite(w) {
			in.blockFeedOf(w)
		}
	}
}

// mayWrite reports whether an intent may write into the range of a watch.
func (u unresolvedIntents) mayWrite(w *watch) bool {
	for _, in := range u {
		if in.mayWrite(w) {
			return true
		}
	}
	return false
}

// mayWrite reports whether the transaction may write into the range of a watch.
func (in *unresolvedIntent) mayWrite(w *watch) bool {
	return slices.ContainsFunc(in.Accesses, func(a conflict.Access) bool { return writesKeys(&a) && w.overlaps(&a) })
}

// blockFeedOf blocks the feed of a watch.
func (in *unresolvedIntent) blockFeedOf(w *watch) {
	in.blockedFeeds[w.feed] = struct{}{}
	in.blocksMultiShardWatch = in.blocksMultiShardWatch || w.spansShards
	if s := &w.feed.progress; s.blockedAboveRevision == 0 || in.Revision < s.blockedAboveRevision {
		s.blockedAboveRevision = in.Revision
	}
}

// removeFeed removes a feed from all intents.
func (u unresolvedIntents) removeFeed(f *feed) {
	f.progress.blockedAboveRevision = 0
	for _, in := range u {
		delete(in.blockedFeeds, f)
	}
}

// maxMultiShardRevision returns up to which revision watches with keys on several shards can be complete while the
// dispatcher is at rev.
func (u unresolvedIntents) maxMultiShardRevision(rev uint64) uint64 {
	for _, in := range u {
		if in.blocksMultiShardWatch {
			rev = min(rev, in.Revision)
		}
	}
	return rev
}

// writesKeys reports whether an access may write keys.
func writesKeys(a *conflict.Access) bool { return a.IsWrite && a.Kind == conflict.Keys }

// overlaps reports whether an access has keys of the watch.
func (w *watch) overlaps(a *conflict.Access) bool {
	if len(w.end) > 0 && bytes.Compare(a.Start, w.end) >= 0 {
		return false
	}
	if a.IsRange {
		return len(a.End) == 0 || bytes.Compare(w.start, a.End) < 0
	}
	return bytes.Compare(a.Start, w.start) >= 0
}

// updateIntents replaces the intents by those that are unresolved now, and unblocks feeds whose intents were resolved.
func (d *dispatcher) updateIntents(unresolved []fsm.IntentInfo) {
	d.mu.Lock()
	defer d.mu.Unlock()

	before := d.intents
	d.intents = make(unresolvedIntents, len(unresolved))
	for _, p := range unresolved {
		in := before[p.ID]
		if in == nil {
			in = &unresolvedIntent{IntentInfo: p, blockedFeeds: make(map[*feed]struct{})}
			d.blockFeeds(in)
		}
		d.intents[p.ID] = in
		delete(before, p.ID)
	}

	for _, in := range before {
		for f := range in.blockedFeeds {
			d.unblockFeed(f, in.Revision)
		}
	}
	if len(before) > 0 {
		d.stateChanged.Notify()
	}
}

// blockFeeds blocks the feeds with a watch that the transaction may write to. The caller holds mu.
func (d *dispatcher) blockFeeds(in *unresolvedIntent) {
	for i := range in.Accesses {
		a := &in.Accesses[i]
		if !writesKeys(a) {
			continue
		}

		for _, x := range []*watchIndex{d.syncedWatches, d.unsyncedWatches} {
			if !a.IsRange {
				for _, list := range x.appendMatchingLists(nil, a.Start) {
					for _, w := range list {
						in.blockFeedOf(w)
					}
				}
				continue
			}
			for w := range x.all {
				if w.overlaps(a) {
					in.blockFeedOf(w)
				}
			}
		}
	}
}

// unblockFeed lets a feed go on after an intent was resolved. If the dispatcher is past the revision at which the
// transaction was prepared, the feed has to read what was written since. The caller holds mu.
func (d *dispatcher) unblockFeed(f *feed, prepared uint64) {
	f.progress.blockedAboveRevision = 0
	for _, in := range d.intents {
		if _, blocked := in.blockedFeeds[f]; blocked && (f.progress.blockedAboveRevision == 0 || in.Revision < f.progress.blockedAboveRevision) {
			f.progress.blockedAboveRevision = in.Revision
		}
	}
	if prepared < d.cursor {
		if f.progress.firstUnreadRevision == 0 || f.progress.firstUnreadRevision > prepared {
			f.progress.firstUnreadRevision = prepared + 1
		}
		notify.Wake(f.inbox.wake)
	}
}
