package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/internal/notify"
)

// A promotion moves the role of the writable cluster from the source to the target. With a reachable source, the steps are:
//
//  1. Demote the source, which makes it read-only.
//  2. Wait until the mirror, which runs separately, has moved the target's cursor past the source's last change.
//  3. Transfer the state other than keys (see handover.prepare).
//  4. Commit the demotion, so that no promotion can undo it.
//  5. Set the target's cursors to StatePromoted, which fences off the mirror.
//  6. Make the target writable.
//
// A failure in steps 1 to 4 undoes the demotion if that is safe (see demotion.go). From step 5 on, a failed write may still have
// been applied, so the source stays read-only and the caller must retry. If the source is lost, only steps 3, 5 and 6
// remain.

var (
	// ErrInconsistent means that the keys of a target are from different revisions of the source, because a copy is not
	// finished.
	ErrInconsistent = errors.New("the cluster is inconsistent: some of its keys are older than others")
	// ErrStalled means that the target is not receiving the source's final changes.
	ErrStalled = errors.New("the final changes have not arrived: check that 'kvctl mirror follow' is running")
	// ErrSourceUnavailable means that the source is unreachable.
	ErrSourceUnavailable = errors.New("the other cluster is unreachable")
	// ErrConflict means that another promotion or an administrator has changed which cluster accepts writes.
	ErrConflict = errors.New("the promotion conflicts with another change")
)

const (
	// stallTimeout is how long Promote waits for the cursor to advance.
	stallTimeout = 30 * time.Second
	pollInterval = 100 * time.Millisecond
)

// PromoteOptions configure Promote.
type PromoteOptions struct {
	// Source is made read-only, and Promote waits for its last change. nil means that the source is lost.
	Source *client.Client
	// AllowInconsistent promotes a target even if its keys are from different revisions of the source.
	AllowInconsistent bool
}

// Promote makes a target stop following and accept writes. With PromoteOptions.Source the target has all changes, and the
// source stays read-only. Without it, the changes after Cursor.Revision are lost. It requires the admin permission on both
// clusters.
//
// The result lists what could not be carried over.
//
// After an error the source accepts writes again if this call made it read-only, unless this or another call may have promoted
// the target, which cannot be ruled out while the target is unreachable. A source lets only one standby take over, and
// concurrent calls that demote it are safe.
//
// Errors:
//   - ErrNotFollowing, ErrInconsistent, ErrSourceUnavailable, ErrConflict and ErrStalled
//   - ErrPromoted: the target was promoted before, but an administrator has since made the source writable
//   - ErrRefused: Source is not the cluster that the target follows
//   - all errors of Put
func Promote(ctx context.Context, target *client.Client, o PromoteOptions) (Promotion, error) {
	// The target may be in the middle of a sync, and its leases have to be renewed.
	target, err := target.Admin().ConnectAsMirror()
	if err != nil {
		return Promotion{}, err
	}
	defer func() { _ = target.Close() }()

	h := &handover{target: target, source: o.Source}
	c, err := h.promote(ctx, o)
	return Promotion{Cursor: c, NotCarried: h.notCarried, Warning: h.warning}, err
}

// promote checks the preconditions, and starts at the step that the state of the clusters calls for.
func (h *handover) promote(ctx context.Context, o PromoteOptions) (Cursor, error) {
	target := h.target
	cursor, _, err := readCursor(ctx, target, CursorKey)
	if err != nil {
		return Cursor{}, err
	}
	cursor.Consistent, err = cursor.isConsistent(ctx, target)
	switch {
	case err != nil:
		return Cursor{}, err
	case cursor.State == "":
		return Cursor{}, ErrNotFollowing
	case cursor.State != StatePromoted && !cursor.Consistent && !o.AllowInconsistent:
		return cursor, ErrInconsistent
	case o.Source == nil:
		if err := h.prepare(ctx); err != nil {
			return cursor, err
		}
		return h.promoteTarget(ctx, o)
	}

	source, err := o.Source.Admin().LatestClusterMap(ctx)
	switch {
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, client.ErrUnavailable):
		return cursor, fmt.Errorf("%w: %w", ErrSourceUnavailable, err)
	case err != nil:
		return cursor, fmt.Errorf("query the source: %w", err)
	}
	if id := follow.HistoryID(source); id != cursor.SourceID {
		return cursor, fmt.Errorf(
			"%w: the source is cluster %s, but the target mirrors %s; after a recovery, let the mirror catch up first",
			client.ErrRefused, id, cursor.SourceID)
	}

	before, err := o.Source.Admin().WhoAmI(ctx)
	if err != nil {
		return cursor, fmt.Errorf("query the source: %w", err)
	}
	h.demotion, err = newDemotion(ctx, o.Source, target)
	if err != nil {
		return cursor, err
	}

	if cursor.State == StatePromoted { // finish an earlier call, which may have been interrupted
		return h.promoteTarget(ctx, o)
	}
	if before.ReadOnly {
		h.warning = "the source was already read-only: unless an earlier attempt to promote this cluster caused that, " +
			"check that no other cluster accepts writes"
	}

	if err := h.drainSource(ctx); err != nil {
		return cursor, err
	}
	// Even if this fails, the target may be promoted already. So the source must not take writes again.
	return h.promoteTarget(ctx, o)
}

// drainSource stops writes to the source, and brings the target up to date with it (steps 1 to 4).
func (h *handover) drainSource(ctx context.Context) error {
	return h.demotion.run(ctx, func() error {
		if err := awaitLastChange(ctx, h.source, h.target); err != nil {
			return err
		}
		return h.prepare(ctx)
	})
}

// awaitLastChange waits until the target has all changes and renewals that the source has now.
func awaitLastChange(ctx context.Context, source, target *client.Client) error {
	rev, err := source.Internal().CurrentRevision(ctx)
	if err != nil {
		return fmt.Errorf("query the source: %w", err)
	}
	leases, err := source.Leases(ctx)
	if err != nil {
		return fmt.Errorf("query the source: %w", err)
	}

	var last uint64
	progressAt := time.Now()
	for {
		c, _, err := readCursor(ctx, target, CursorKey)
		hasChanges := c.Consistent && c.Revision >= rev
		hasRenewals := len(leases) == 0 || c.RenewalsUpTo == 0 || c.RenewalsUpTo >= rev
		// The cursor also advances while idle, so movement beyond the goal is not progress.
		goal := max(rev, c.PartialTo)
		switch {
		case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded): // the client may notice the deadline before ctx does
			return fmt.Errorf("%w: %w", ErrStalled, cmp.Or(ctx.Err(), err))
		case err != nil:
			return err
		case c.State == StatePromoted:
			return fmt.Errorf("%w: a concurrent request has already promoted the cluster", ErrConflict)
		case hasChanges && hasRenewals:
			return nil
		case min(c.Revision, goal) > last:
			last = c.Revision
			progressAt = time.Now()
		case time.Since(progressAt) > stallTimeout:
			return ErrStalled
		}
		_ = notify.Pause(ctx, pollInterval)
	}
}

// promoteTarget sets all cursors of the target to StatePromoted, and makes it writable. From then on a mirror that still
// runs cannot write, because its transactions check the cursor. It is idempotent.
func (h *handover) promoteTarget(ctx context.Context, o PromoteOptions) (Cursor, error) {
	target := h.target
	m := &mirror{source: target, target: target} // only the partitions of the target matter here
	tags, err := m.listTags(ctx, target, 0 /* rev */)
	if err != nil {
		return Cursor{}, err
	}
	clusterMap, err := target.Admin().LatestClusterMap(ctx) // a new keyspace has a cursor, too
	if err != nil {
		return Cursor{}, err
	}
	if err := m.findPartitions(ctx, tags, clusterMap, clusterMap, false /* createSpaces */); err != nil {
		return Cursor{}, err
	}

	for i, p := range m.partitions {
		// The first cursor covers the whole target, and its promotion is the commit point.
		o.AllowInconsistent = o.AllowInconsistent || i > 0
		if err := p.promote(ctx, target, o); err != nil {
			return m.partitions[0].cursor, fmt.Errorf("%w: neither cluster accepts writes until the promotion is retried", err)
		}
	}

	first := m.partitions[0]
	if h.demotion != nil {
		if err := h.demotion.confirm(ctx); err != nil {
			return first.cursor, fmt.Errorf("this request did not make the target writable: %w", err)
		}
	}
	err = first.allowWrites(ctx, target)
	return first.cursor, err
}

// promote sets the partition's cursor to StatePromoted, if it has one. It retries if a mirror has moved the cursor meanwhile.
func (p *partition) promote(ctx context.Context, target *client.Client, o PromoteOptions) error {
	for p.cursor.State != StatePromoted && p.cursor.State != "" {
		if !p.cursor.Consistent && !o.AllowInconsistent {
			return ErrInconsistent
		}

		next := p.cursor
		next.State = StatePromoted
		next.Consistent = false
		next.LostWrites = o.Source == nil
		next.Opening = p.cursorKey == CursorKey
		err := p.writeWithCursor(ctx, target, nil /* ops */, next)
		if errors.Is(err, errOtherMirror) || errors.Is(err, ErrPromoted) || errors.Is(err, client.ErrOutcomeUnknown) {
			p.cursor, p.cursorRevision, err = readCursor(ctx, target, p.cursorKey)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// allowWrites makes a promoted target writable, once. If it has become read-only since, another cluster may have taken over.
func (p *partition) allowWrites(ctx context.Context, target *client.Client) error {
	me, err := target.Admin().WhoAmI(ctx)
	switch {
	case err != nil:
		return err
	case !p.cursor.Opening && me.ReadOnly:
		return fmt.Errorf("%w: the cluster was promoted earlier and is now read-only: "+
			"unless another cluster has taken over, run 'kvctl auth read-only off'", ErrConflict)
	case !p.cursor.Opening:
		return nil
	case me.ReadOnly:
		if _, err := target.Admin().SetReadOnly(ctx, false); err != nil {
			return err
		}
	}

	opened := p.cursor
	opened.Opening = false
	err = p.writeWithCursor(ctx, target, nil /* ops */, opened)
	if errors.Is(err, ErrPromoted) { // a concurrent call has done the same
		p.cursor = opened
		return nil
	}
	if err != nil {
		return fmt.Errorf("the target accepts writes, but the promotion must be retried to record that: %w", err)
	}
	return nil
}
