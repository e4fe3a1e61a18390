package mirror

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// A copy makes the target equal to the source, which is destructive if the target holds the better data. Before copying, the
// mirror therefore compares both clusters without writing keys, and looks for evidence of that. For example:
//
//   - The cursor is at revision 100, and a key differs although the source last wrote it at revision 90. The target should
//     have that write, so the source may have lost a later one. The key counts as reverted.
//   - West followed east up to revision 100 and was then promoted. Now east is to follow west, but has a differing key that
//     it wrote at revision 105. West never received that write. The key counts as unmirrored.

const refillAdvice = "save what you need (see \"Loss of quorum\" in docs/operations/troubleshooting.md), " +
	"then pass --replace to proceed"

// checkLoss returns ErrWouldReplace if a copy of the source at a revision might destroy data that only the target has:
//
//   - anything, if the source's history has changed through a recovery, a restore or a rollback
//   - writes that a former source accepted but never mirrored
//   - most keys. Changed keys count only if the clusters have never been copies of each other.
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
	if cursor.State == StateCopying && !historyChanged {
		return nil // the interrupted copy has passed this check
	}

	page, err := m.target.RangePage(ctx, client.IncludeReserved(), client.KeysOnly(), client.Limit(1))
	if err != nil || len(page.KVs) == 0 {
		return err
	}
	diff, _, err := m.compareKeys(ctx, rev, nil /* onDifference */)
	if err != nil {
		return err
	}

	lost := diff.Deleted
	verb := "delete"
	if !hasCursor && m.reversed == nil {
		lost += diff.overwritten
		verb = "delete or change"
	}
	keys := diff.Deleted + diff.Changed + diff.Same
	switch {
	case cursor.State == StateFollowing && !historyChanged && m.targetMode.isLeftWritable() && diff.reverted > 0:
		return fmt.Errorf("%w: the target has accepted writes of its own, and a copy would delete %d keys and overwrite %d; %s",
			ErrWouldReplace, diff.Deleted, diff.overwritten, refillAdvice)
	case diff.reverted > 0, historyChanged && diff.Deleted+diff.overwritten > 0:
		return fmt.Errorf("%w: the source's history has changed, and a copy would delete %d keys and overwrite %d; %s",
			ErrWouldReplace, diff.Deleted, diff.overwritten, refillAdvice)
	case diff.unmirrored > 0:
		return fmt.Errorf("%w: a copy would discard %d keys written after the last change that was mirrored; %s",
			ErrWouldReplace, diff.unmirrored, refillAdvice)
	case lost > keys-lost:
		return fmt.Errorf("%w: a copy would %s %d of its %d keys; pass --replace to proceed", ErrWouldReplace, verb, lost, keys)
	case historyChanged && m.mirrorsAccess():
		return m.checkAccessLoss(ctx, cursor)
	}
	return nil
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
	if pair.Have == nil {
		return
	}
	skipped := p.skipLeased && pair.Have.Lease != 0
	sameValue := pair.Want != nil && bytes.Equal(pair.Want.Value, pair.Have.Value)
	if skipped || sameValue {
		return
	}

	c := m.partitions[0].cursor
	if pair.Want != nil {
		d.overwritten++
		if pair.Want.ModRevision <= c.Revision {
			d.reverted++
		}
	}

	// A cursor has no revision if it was promoted during a copy.
	isFormerSource := c.State == "" && m.reversed != nil && m.reversed.Revision > 0
	if isFormerSource && pair.Have.ModRevision > m.reversed.Revision {
		d.unmirrored++
	}
}
