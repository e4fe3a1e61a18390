package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/follow"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/level"
)

// A promotion moves the role of the writable cluster from the source to the target. With a reachable source, the steps are:
//
//  1. Demote the source, which makes it read-only. PromoteOptions.WritersStopped skips this step.
//  2. Wait until the mirror, which runs separately, has moved the target's cursor past the source's last change.
//  3. Transfer the state other than keys (see handover.prepare).
//  4. Set the target's cursors to StatePromoted, which fences off the mirror. The first cursor is the commit point.
//  5. Make the target writable.
//
// A failure in steps 1 to 3 undoes the demotion, unless the target is unreachable or a concurrent call has promoted it.
// From step 4 on, a failed write may still have committed, so the source stays read-only and the caller must retry.
// If the source is lost, the promotion starts at step 3.

var (
	// ErrInconsistent means that the keys of a target are from different revisions of the source, because a copy is not
	// finished.
	ErrInconsistent = errors.New("the cluster is inconsistent: some of its keys are older than others")
	// ErrStalled means that the target is not receiving the source's final changes.
	ErrStalled = errors.New("the final changes have not arrived: check that 'kvctl mirror follow' is running")
	// ErrSourceUnavailable means that the source is unreachable.
	ErrSourceUnavailable = errors.New("the other cluster is unreachable")

	// errNoUndo marks errors after which Promote must not make the source writable: either this call did not make it
	// read-only, or a concurrent call has promoted the target.
	errNoUndo = errors.New("the source was left unchanged")
)

const (
	// stallTimeout is how long Promote waits for the cursor to advance.
	stallTimeout = 30 * time.Second
	pollInterval = 100 * time.Millisecond
	// undoTimeout bounds the attempt to make the source writable again.
	undoTimeout = 30 * time.Second
)

// PromoteOptions configure Promote.
type PromoteOptions struct {
	// Source is made read-only, and Promote waits for its last change. nil means that the source is lost.
	Source *client.Client
	// WritersStopped means that no client writes to the source any more, so that it need not be made read-only.
	WritersStopped bool
	// AllowInconsistent promotes a target even if its keys are from different revisions of the source.
	AllowInconsistent bool
}

// Promote makes a target stop following and accept writes. With PromoteOptions.Source the target has all changes, and the
// source stays read-only. Without it, the changes after Cursor.Revision are lost. It requires the admin permission on both
// clusters.
//
// The result lists what could not be carried over.
//
// After an error the source accepts writes again, unless this or another call may have promoted the target, which
// cannot be ruled out while the target is unreachable. Avoid concurrent calls: if one gives up just as another succeeds, the
// source may briefly accept writes that the target lacks. The error then says so.
//
// Errors:
//   - ErrNotFollowing, ErrInconsistent, ErrSourceUnavailable and ErrStalled
//   - ErrPromoted: the target was promoted before, but an administrator has since made the source writable
//   - ErrRefused: Source is not the cluster that the target follows, or cannot be made read-only
//   - all errors of Put
func Promote(ctx context.Context, target *client.Client, o PromoteOptions) (Promotion, error) {
	h := &handover{target: target, source: o.Source}
	c, err := h.promote(ctx, o)
	return Promotion{Cursor: c, NotCarried: h.notCarried}, err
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
		return promoteTarget(ctx, target, o)
	}

	source, err := o.Source.Admin().ClusterMap(ctx)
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

	if cursor.State == StatePromoted { // finish an earlier call, which may have been interrupted
		if err := checkReadOnly(ctx, o); err != nil {
			return cursor, err
		}
		return promoteTarget(ctx, target, o)
	}

	err = h.drainSource(ctx, o, source.FeatureLevel)
	if err == nil {
		// Another call may have given up meanwhile, and allowed writes to the source again.
		err = checkReadOnly(ctx, o)
		if errors.Is(err, ErrPromoted) {
			err = fmt.Errorf("%w: a concurrent request made it writable again: retry the promotion", errNoUndo)
		}
	}
	if err == nil {
		// Even if this fails, the target may be promoted already. So the source must not take writes again.
		return promoteTarget(ctx, target, o)
	}

	// This call has not promoted the target, so undo the demotion.
	if !o.WritersStopped && !errors.Is(err, errNoUndo) {
		if undoErr := h.undoDemotion(ctx, source.FeatureLevel); undoErr != nil {
			return cursor, fmt.Errorf("%w; %w", err, undoErr)
		}
	}
	return cursor, err
}

// drainSource stops writes to the source, and brings the target up to date with it (steps 1 to 3).
func (h *handover) drainSource(ctx context.Context, o PromoteOptions, featureLevel int) error {
	if !o.WritersStopped {
		if err := h.demoteSource(ctx, featureLevel); err != nil {
			return err
		}
	}
	if err := awaitLastChange(ctx, o.Source, h.target); err != nil {
		return err
	}
	return h.prepare(ctx)
}

// undoDemotion makes the source writable again, unless another call may have promoted the target.
//
// No transaction spans both clusters. So undoDemotion and promoteTarget each check the other cluster after their own write, and
// at least one of them notices a race.
func (h *handover) undoDemotion(ctx context.Context, featureLevel int) error {
	const nextStep = "unless 'kvctl mirror status' shows a promotion, run 'kvctl auth read-only off' on the source"
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()

	if err := checkNotPromoted(ctx, h.target); err != nil {
		return fmt.Errorf("the source is still read-only (%w): %s", err, nextStep)
	}
	if _, err := h.source.Admin().SetReadOnly(ctx, false); err != nil {
		return fmt.Errorf("the source may still be read-only (%w): %s", err, nextStep)
	}

	raceErr := checkNotPromoted(ctx, h.target)
	if raceErr == nil {
		return nil
	}

	// The check may have used up the timeout.
	ctx, cancelDemotion := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancelDemotion()
	if err := h.demoteSource(ctx, featureLevel); err != nil {
		return fmt.Errorf("both clusters may accept writes (%w; %w): run 'kvctl auth read-only on' on the source", raceErr, err)
	}
	return fmt.Errorf("the source is read-only again (%w), but may have accepted writes that the target lacks: %s",
		raceErr, nextStep)
}

// checkNotPromoted returns an error if the target is promoted or cannot be queried.
func checkNotPromoted(ctx context.Context, target *client.Client) error {
	c, _, err := readCursor(ctx, target, CursorKey)
	if err != nil {
		return fmt.Errorf("query the target: %w", err)
	}
	if c.State == StatePromoted {
		return errors.New("a concurrent request has promoted the target")
	}
	return nil
}

// checkReadOnly returns ErrPromoted if the source accepts writes. The promotion made the source read-only, so an
// administrator or a concurrent call has made it writable since.
func checkReadOnly(ctx context.Context, o PromoteOptions) error {
	if o.Source == nil || o.WritersStopped {
		return nil
	}
	me, err := o.Source.Admin().WhoAmI(ctx)
	if err != nil {
		return fmt.Errorf("query the source: %w", err)
	}
	if !me.ReadOnly {
		return fmt.Errorf("the other cluster also accepts writes: %w", ErrPromoted)
	}
	return nil
}

// demoteSource makes the source read-only, and fails if one of its nodes may still accept writes.
func (h *handover) demoteSource(ctx context.Context, featureLevel int) (err error) {
	var changed client.AccessChanged
	if featureLevel >= level.Succession {
		changed, err = h.source.Admin().Demote(ctx)
	} else {
		h.notCarriedf("later writes by administrators, which the source accepts below feature level %d", level.Succession)
		changed, err = h.source.Admin().SetReadOnly(ctx, true)
	}
	switch {
	case errors.Is(err, client.ErrDenied):
		return fmt.Errorf("%w: %w; if authentication is disabled on it, stop all writers and pass --writers-stopped",
			errNoUndo, err)
	case errors.Is(err, client.ErrRefused), errors.Is(err, client.ErrUnauthenticated):
		return fmt.Errorf("%w: %w", errNoUndo, err)
	case err != nil:
		return fmt.Errorf("make the source read-only: %w", err)
	}

	for _, l := range changed.Late {
		if len(l.Shards) > 0 {
			return fmt.Errorf("%w: source node %s may still accept writes (%s)", client.ErrUnavailable, l.Node, l.Why)
		}
	}
	return nil
}

// awaitLastChange waits until the target has all changes and renewals that the source has now.
func awaitLastChange(ctx context.Context, source, target *client.Client) error {
	rev, err := follow.CurrentRevision(ctx, source)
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
			return fmt.Errorf("%w: a concurrent request has already promoted the cluster", errNoUndo)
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
func promoteTarget(ctx context.Context, target *client.Client, o PromoteOptions) (Cursor, error) {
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

	// A concurrent call may have undone the demotion just before the commit point.
	if err := checkReadOnly(ctx, o); err != nil {
		return m.partitions[0].cursor, fmt.Errorf("the target was not made writable, retry once the source is read-only: %w", err)
	}
	return m.partitions[0].cursor, allowWrites(ctx, target)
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

func allowWrites(ctx context.Context, target *client.Client) error {
	me, err := target.Admin().WhoAmI(ctx)
	if err == nil && me.ReadOnly {
		_, err = target.Admin().SetReadOnly(ctx, false)
	}
	return err
}
