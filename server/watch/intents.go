package watch

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
)

// unresolvedIntents are the prepared transactions of a shard, and the feeds that they block. When such a transaction
// commits, it may write at a revision that the dispatcher has already passed. So a feed that watches its keys stops at the
// prepare revision. Other feeds are unaffected.
//
// For example, a transaction that writes key k is prepared at revision 10:
//
//  1. updateIntents blocks the feeds that watch k above 10.
//  2. Writes to other keys move the dispatcher's cursor to 15. The blocked feeds stay at 10.
//  3. The transaction commits at 12, which the dispatcher does not read again.
//  4. unblockFeed marks the changes from 11 on as unread, so each of these feeds finds the write itself.
type unresolvedIntents map[fsm.TxnID]*unresolvedIntent

type unresolvedIntent struct {
	fsm.IntentInfo
	blockedFeeds          map[*feed]struct{} // feeds that wait for this intent
	blocksMultiShardWatch bool               // one of the blocked watches is cross-shard
}

// blockFeedOf blocks the feed of a watch if an intent may write into the watch's range.
func (u unresolvedIntents) blockFeedOf(w *watch) {
	for _, intent := range u {
		if intent.mayWrite(w) {
			intent.blockFeedOf(w)
		}
	}
}

// allBlockFeedOf reports whether every intent that may write into the range of a watch blocks the watch's feed.
func (u unresolvedIntents) allBlockFeedOf(w *watch) bool {
	for _, intent := range u {
		if _, blocked := intent.blockedFeeds[w.feed]; !blocked && intent.mayWrite(w) {
			return false
		}
	}
	return true
}

// blockedAbove returns the lowest revision above which an intent may write a key that a feed watches, or 0 if none may.
func (u unresolvedIntents) blockedAbove(f *feed) (rev uint64) {
	for _, intent := range u {
		_, blocked := intent.blockedFeeds[f]
		if blocked && (rev == 0 || intent.Revision < rev) {
			rev = intent.Revision
		}
	}
	return rev
}

// mayWrite reports whether an intent may write into the range of a watch.
func (u unresolvedIntents) mayWrite(w *watch) bool {
	for _, intent := range u {
		if intent.mayWrite(w) {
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
	w.feed.progress.blockAbove(in.Revision)
	w.feed.shard.HurryIntents()
}

// blockAbove blocks the feed above rev, unless it is already blocked at a lower revision.
func (p *feedProgress) blockAbove(rev uint64) {
	if p.blockedAboveRevision == 0 || rev < p.blockedAboveRevision {
		p.blockedAboveRevision = rev
	}
}

// removeFeed removes a feed from all intents.
func (u unresolvedIntents) removeFeed(f *feed) {
	f.progress.blockedAboveRevision = 0
	for _, intent := range u {
		delete(intent.blockedFeeds, f)
	}
}

// maxMultiShardRevision returns the highest revision at which cross-shard watches can be complete while the dispatcher is
// at rev.
func (u unresolvedIntents) maxMultiShardRevision(rev uint64) uint64 {
	for _, intent := range u {
		if intent.blocksMultiShardWatch {
			rev = min(rev, intent.Revision)
		}
	}
	return rev
}

// writesKeys reports whether an access may write keys.
func writesKeys(a *conflict.Access) bool { return a.IsWrite && a.Kind == conflict.Keys }

// overlaps reports whether an access overlaps the watch's range.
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
	for _, info := range unresolved {
		intent := before[info.ID]
		if intent != nil && len(intent.Accesses) == len(info.Accesses) {
			delete(before, info.ID)
		} else {
			// An intent that has written some of its keys counts as resolved, and the rest as a new one.
			intent = &unresolvedIntent{IntentInfo: info, blockedFeeds: make(map[*feed]struct{})}
			d.blockFeeds(intent)
		}
		d.intents[info.ID] = intent
	}

	// The intents that remain in before have been resolved.
	for _, intent := range before {
		for f := range intent.blockedFeeds {
			d.unblockFeed(f, intent.Revision)
		}
	}
	if len(before) > 0 {
		d.stateChanged.Notify()
	}
}

// blockFeeds blocks the feeds with a watch that the transaction may write to. The caller holds mu.
func (d *dispatcher) blockFeeds(intent *unresolvedIntent) {
	for i := range intent.Accesses {
		access := &intent.Accesses[i]
		if !writesKeys(access) {
			continue
		}

		for _, index := range []*watchIndex{d.syncedWatches, d.unsyncedWatches} {
			if !access.IsRange {
				for _, list := range index.appendMatchingLists(nil, access.Start) {
					for _, w := range list {
						intent.blockFeedOf(w)
					}
				}
				continue
			}
			for w := range index.all {
				if w.overlaps(access) {
					intent.blockFeedOf(w)
				}
			}
		}
	}
}

// unblockFeed resumes a feed after an intent was resolved. If the dispatcher is past the prepare revision, the feed has to
// read what was written since. The caller holds mu.
func (d *dispatcher) unblockFeed(f *feed, prepared uint64) {
	f.progress.blockedAboveRevision = d.intents.blockedAbove(f)
	if prepared < d.cursor {
		if f.progress.firstUnreadRevision == 0 || f.progress.firstUnreadRevision > prepared {
			f.progress.firstUnreadRevision = prepared + 1
		}
		notify.Wake(f.inbox.wake)
	}
}
