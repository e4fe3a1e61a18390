package watch

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// If all nodes are restored from a snapshot, the cluster keeps its id, and its revisions continue with the clock. So a
// watch could resume without noticing that changes it has delivered no longer exist. Terms and log indexes do not show
// that either, because the restored cluster uses them again. Revisions are not used again: a client remembers the
// newest change of a shard that it has seen, and the shard checks that it has a change at exactly this revision.

// checkSeenChanges returns ErrRolledBack if the shard lacks a change that the client has seen before it created the
// watches.
func (f *feed) checkSeenChanges(ctx context.Context, created []*watch) error {
	seen := uint64(0)
	for _, w := range created {
		seen = max(seen, w.seenChange) // a rollback loses the newest changes first
	}
	if seen == 0 {
		return nil
	}

	found, err := hasChange(ctx, f.shard.Store(), seen)
	if err == nil && !found {
		// This replica may be a deposed leader, which only lags behind.
		if err := f.shard.Linearize(ctx); err != nil {
			return err
		}
		found, err = hasChange(ctx, f.shard.Store(), seen)
	}
	switch {
	case err != nil:
		return err
	case !found:
		return fmt.Errorf("%w: shard %d no longer has its change at revision %d", ErrRolledBack, f.shard.ID(), seen)
	}
	return nil
}

// hasChange reports whether the store has a change at a revision. It is also true if the store may have dropped the change
// legitimately: because that revision is compacted, or the shard's slots have changed since.
func hasChange(ctx context.Context, s *store.Store, rev uint64) (found bool, err error) {
	if rev <= s.LayoutRevision() {
		return true, nil
	}
	_, err = s.Changes(ctx, store.ChangesOptions{
		AfterRevision: rev - 1,
		UpToRevision:  rev,
		Select: func([]byte, bool) (want, prev bool) {
			found = true
			return false, false
		},
	})
	if errors.Is(err, store.ErrCompacted) {
		return true, nil
	}
	return found || rev <= s.State().CompactedRevision, err
}

// newestChange finds the revision of the newest change of a shard. It remembers the last result, so that the next
// search is short.
type newestChange struct{ last atomic.Uint64 }

// find returns the revision of the store's newest change, or the compacted revision if that is higher. So hasChange is
// true for the result, unless that is 0.
func (n *newestChange) find(ctx context.Context, s *store.Store) (uint64, error) {
	for {
		state := s.State()
		floor := max(n.last.Load(), state.CompactedRevision)
		rev, err := searchNewestChange(ctx, s, floor, state.Revision)
		if errors.Is(err, store.ErrCompacted) {
			continue // compacted during the search
		}
		if err == nil {
			n.last.Store(rev)
		}
		return rev, err
	}
}

// searchNewestChange returns the revision of the newest change above floor and up to limit, or floor if there is none.
// The store reads changes only forwards, so this is a binary search of at most 64 short reads.
func searchNewestChange(ctx context.Context, s *store.Store, floor, limit uint64) (uint64, error) {
	newest := floor
	// Probe right above floor first: usually nothing has changed since the last search.
	after := floor
	for newest < limit {
		selected := false // one change is enough, and a revision may have very many
		selectFirst := func(key []byte, _ bool) (want, prev bool) {
			want = !selected && s.OwnsSlot(slot.Of(key))
			selected = selected || want
			return want, false
		}

		page, err := s.Changes(ctx, store.ChangesOptions{
			AfterRevision: after,
			UpToRevision:  limit,
			Limit:         1,
			Select:        selectFirst,
		})
		if err != nil {
			return 0, err
		}
		if len(page.Changes) == 0 {
			limit = after
		} else {
			newest = page.Changes[0].ModRevision
		}
		after = newest + (limit-newest)/2
	}
	return newest, nil
}
