package store

import (
	"context"
	"errors"
)

// AnyChanged reports whether any key accepted by match was written or deleted after revision above. It ignores slots that
// the shard does not own. It sees everything committed before the call, and possibly later writes. If above is below
// State.CompactedRevision, it returns a *CompactedError.
func (s *Store) AnyChanged(ctx context.Context, above uint64, match func(key []byte) bool) (bool, error) {
	for {
		if err := s.checkUsable(); err != nil {
			return false, err
		}
		state := s.publishedState.Load() // before the view, as in Get
		switch {
		case above < state.CompactedRevision:
			return false, &CompactedError{OldestRevision: state.CompactedRevision}
		case state.Revision <= above:
			return false, nil
		}

		view := s.view.Load()
		filter := state.slotFilter(nil /* requested */)
		for ver := range view.changedAfter(above, state.AppliedIndex) {
			if match(ver.entry.key) && filter.has(ver.entry.key) {
				return true, nil
			}
		}
		if above >= view.oldestMemtableBase().revision {
			return false, nil
		}

		// The memtables do not reach back far enough, so search the file.
		r, err := s.acquireReader(ctx, view.file)
		if errors.Is(err, errFileReplaced) {
			continue
		}
		if err != nil {
			return false, s.readError(ctx, "look for changes in", err)
		}

		var changed bool
		err = catchFaults(func() (err error) {
			changed, err = r.anyChanged(ctx, above, func(key []byte) bool { return match(key) && filter.has(key) })
			return err
		})
		s.releaseReader(view.file, r)
		if err != nil {
			return false, s.readError(ctx, "look for changes in", err)
		}
		return changed, nil
	}
}

// MayHaveChanged is a cheap filter for AnyChanged, whose cost grows with the writes to other keys. It returns false only if
// no key in [start, end) has changed above a revision.
func (s *Store) MayHaveChanged(above uint64, start, end []byte) bool {
	return s.checkUsable() != nil || s.UnchangedAbove(start, end, memPageEntries) > above
}

// UnchangedAbove returns an upper bound on the revision of the last change in [start, end) before the call. It looks only at
// the memtables, and at no more than maxKeys keys of each.
func (s *Store) UnchangedAbove(start, end []byte, maxKeys int) uint64 {
	state := s.publishedState.Load() // before the view, as in Get
	v := s.view.Load()
	sp := span{start: start, end: end}
	bound := max(v.oldestMemtableBase().revision, v.active.newestRevisionIn(sp, maxKeys))
	if v.frozen != nil {
		bound = max(bound, v.frozen.newestRevisionIn(sp, maxKeys))
	}
	return max(min(bound, state.Revision), state.CompactedRevision)
}

// newestRevisionIn returns the revision of the newest version in a span, or latestRevision if it has more than maxKeys keys.
func (m *memtable) newestRevisionIn(sp span, maxKeys int) (rev uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	m.byKey.ascend(sp.start, func(e *keyEntry) bool {
		if sp.endsBefore(e.key) {
			return false
		}
		maxKeys--
		if maxKeys < 0 {
			rev = latestRevision
		} else if newest := e.newestVersion.Load(); newest != nil {
			rev = max(rev, newest.modRevision)
		}
		return maxKeys >= 0
	})
	return rev
}

// anyChanged implements Store.AnyChanged for the data file.
func (r *fileReader) anyChanged(ctx context.Context, above uint64, match func(key []byte) bool) (changed bool, err error) {
	if above < r.compactedRevision {
		return false, &CompactedError{OldestRevision: r.compactedRevision}
	}
	err = r.forEachChange(ctx, above, func(c change) (bool, error) {
		changed = match(c.key)
		return !changed, nil
	})
	return changed, err
}
