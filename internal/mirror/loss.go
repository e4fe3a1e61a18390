package mirror

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// A copy makes the target equal to the source, which is destructive if the target holds the better data. Before copying, the
// mirror therefore compares both clusters without writing keys, and looks for evidence of that. For example:
//
//   - A key differs, and is newer than the last one that a mirror wrote to the target. A client has written it, so it counts as
//     the target's own. In a cluster that has never been a standby, that is every key that differs.
//   - The cursor is at revision 100, and a key differs although the source last wrote it at revision 90. The target should
//     have that write, so the source may have lost a later one. The key counts as reverted.
//   - West followed east up to revision 100 and was then promoted. Now east is to follow west, but has a differing key that
//     it wrote at revision 105. West never received that write. This key is also the target's own.

const refillAdvice = "save what you need (see \"Loss of quorum\" in docs/operations/troubleshooting.md), " +
	"then pass --replace to proceed"

// claimTarget makes the target read-only for a copy of the source at rev, and returns the copy's Cursor.KeysUpTo.
//
// With checkLoss, it compares a writable or reopened target twice: first without closing it, because it may be the wrong cluster and
// in use, and again once its keys cannot change.
func (m *mirror) claimTarget(ctx context.Context, rev uint64, checkLoss bool) (keysUpTo uint64, err error) {
	isWritable := !m.targetMode.ReadOnly
	first := m.partitions[0]
	// It may have accepted writes even if it is read-only now: reopening ends the standby mode, and only a mirror restores that.
	wasReopened := first.cursor.State == StateFollowing && !m.targetMode.Standby
	closesFirst := isWritable || wasReopened
	if checkLoss && closesFirst {
		if err := m.checkLoss(ctx, rev); err != nil {
			return 0, err
		}
	}

	// Once the target is read-only, only its cursor can tell the next process that it may have keys of its own.
	if wasReopened {
		unchecked := first.cursor
		unchecked.State = StateCopying
		unchecked.Consistent = false
		if err := first.writeWithCursor(ctx, m.target, nil /* ops */, unchecked); err != nil {
			return 0, err
		}
		m.phase = phaseActive
	}
	m.closedTarget = m.closedTarget || isWritable
	if closesFirst {
		if err := m.protectTarget(ctx); err != nil {
			return 0, err
		}
	}

	keysUpTo, err = m.target.Internal().CurrentRevision(ctx)
	if err != nil {
		return 0, fmt.Errorf("query the target: %w", err)
	}
	// The keys up to that revision may belong to a new partition.
	if err := m.readClusters(ctx, rev, true /* createSpaces */); err != nil {
		return 0, err
	}
	if checkLoss {
		if err := m.checkLoss(ctx, rev); err != nil {
			return 0, err
		}
	}

	if closesFirst {
		return keysUpTo, nil
	}
	// Any other target was read-only already, and changes its mode only after the check.
	return keysUpTo, m.protectTarget(ctx)
}

// reopenIfRejected makes the target writable again if claimTarget has closed it, and then failed with ErrWouldReplace. It returns
// claimErr.
func (m *mirror) reopenIfRejected(ctx context.Context, claimErr error) error {
	if !m.closedTarget || !errors.Is(claimErr, ErrWouldReplace) {
		return claimErr
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	if _, err := m.target.Admin().SetReadOnly(ctx, false); err != nil {
		return fmt.Errorf("%w; the target may be read-only (%s): run 'kvctl auth read-only off' on it", claimErr, err.Error())
	}
	return claimErr
}

// checkLoss returns ErrWouldReplace if a copy of the source at a revision might destroy data that only the target has:
//
//   - anything, if the source's history has changed through a recovery, a restore or a rollback
//   - a key of the target's own
//   - most keys, apart from those that have expired
func (m *mirror) checkLoss(ctx context.Context, rev uint64) error {
	first := m.partitions[0]
	cursor := first.cursor
	hasCursor := cursor.State != ""
	if hasCursor && m.history.mayBeRolledBack() && !cursor.RolledBack {
		cursor.RolledBack = true
		if err := first.writeWithCursor(ctx, m.target, nil /* ops */, cursor); err != nil {
			return err
		}
	}
	historyChanged := hasCursor && (cursor.SourceID != m.sourceID || cursor.RolledBack)

	page, err := m.target.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1))
	if err != nil || len(page.KVs) == 0 {
		return err
	}
	diff, _, err := m.compareKeys(ctx, rev, nil /* onDifference */)
	if err != nil {
		return err
	}

	lost, kept := diff.Deleted-diff.expired, diff.Changed+diff.Same
	switch {
	case diff.own > 0:
		return m.ownWritesError(ctx, diff)
	case cursor.State == StateCopying && !historyChanged:
		return nil // the interrupted copy has passed the other checks
	case diff.reverted > 0, historyChanged && diff.Deleted+diff.overwritten > 0:
		return fmt.Errorf("%w: the source's history has changed, and a copy would delete %d keys and overwrite %d; %s",
			ErrWouldReplace, diff.Deleted, diff.overwritten, refillAdvice)
	case lost > kept:
		return fmt.Errorf("%w: a copy would delete %d of its %d keys; pass --replace to proceed", ErrWouldReplace, diff.Deleted, diff.Deleted+kept)
	case historyChanged && m.mirrorsAccess():
		return m.checkAccessLoss(ctx, cursor)
	}
	return nil
}

// ownWritesError returns ErrWouldReplace for the target's own keys, or errOtherMirror if another process may have written them
// during the comparison.
func (m *mirror) ownWritesError(ctx context.Context, diff Differences) error {
	for _, p := range m.partitions {
		_, writtenAt, err := readCursor(ctx, m.target, p.cursorKey)
		if err != nil {
			return err
		}
		if writtenAt != p.cursorRevision {
			return errOtherMirror
		}
	}

	cause := "the target has accepted writes of its own"
	if m.isFormerSource() {
		cause = "the target has keys written after the last change that was mirrored"
	}
	return fmt.Errorf("%w: %s, and a copy would delete or overwrite %d of these keys, such as %.100q; %s",
		ErrWouldReplace, cause, diff.own, diff.firstOwn, refillAdvice)
}

// isFormerSource reports whether the source has followed the target, which has never followed anything.
func (m *mirror) isFormerSource() bool {
	return m.partitions[0].cursor.State == "" && m.reversed != nil
}

// checkAccessLoss returns ErrWouldReplace if the clusters differ in a kind of access record, such as quotas, that cursor
// does not list as different already.
func (m *mirror) checkAccessLoss(ctx context.Context, cursor Cursor) error {
	pair, err := readAccess(ctx, m.source, m.target)
	if err != nil {
		return err
	}
	for _, name := range pair.differences() {
		if !slices.Contains(cursor.AccessDiffers, name) {
			return fmt.Errorf("%w: the source's history has changed, and a copy would overwrite %s; %s",
				ErrWouldReplace, name, refillAdvice)
		}
	}
	return nil
}

// countLoss counts a key whose value a copy would destroy. pair.Want is the source's version and pair.Have the target's.
func (m *mirror) countLoss(d *Differences, p *partition, pair Pair) {
	if pair.Have == nil || (p.skipLeased && pair.Have.Lease != 0) {
		return
	}

	// The target's TTL is ttlGrace longer than the source's.
	if expiry := pair.Have.Expiry; pair.Want == nil && expiry != nil && expiry.Left() <= ttlGrace {
		d.expired++
	}

	// The cursor of a former standby has no revision if it was promoted during a copy.
	mirroredUpTo := p.keysUpTo()
	if m.isFormerSource() {
		mirroredUpTo = m.reversed.Revision
	}
	if pair.Have.ModRevision > mirroredUpTo && pair.Destroys() {
		d.own++
		d.firstOwn = cmp.Or(d.firstOwn, p.targetTag+pair.Key)
	}

	if pair.Want != nil && !bytes.Equal(pair.Want.Value, pair.Have.Value) {
		d.overwritten++
		if pair.Want.ModRevision <= m.partitions[0].cursor.Revision {
			d.reverted++
		}
	}
}
