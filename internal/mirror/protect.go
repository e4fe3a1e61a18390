package mirror

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/follow"
	"github.com/kvd-io/kvd/proto/level"
)

// A target is protected in three ways. Follow fails with ErrUnprotected where it cannot establish the first or the last:
//
//   - It denies the writes of other clients. If it has accepted writes since the last copy, all keys are compared again.
//   - It denies reads during a copy, from level.SyncDeniesReads on.
//   - It requires authentication before it receives a key that its source serves only with authentication.
//
// Below level.Standby, a cluster can be read-only only with authentication, and not for administrators. A standby that already
// exists keeps following until its upgrade is finalized: stopping would not protect it, and would only leave it behind.

var (
	// ErrUnprotected means that the target would accept writes, or serve the keys of its source without credentials.
	ErrUnprotected = errors.New("the standby would not be protected")

	errTargetOpen = fmt.Errorf("%w: the source requires authentication, but the standby does not: give it the source's users with "+
		"'kvctl backup restore --access', and use credentials of an administrator in both clusters", ErrUnprotected)
	// errNotStandby makes Follow start over.
	errNotStandby = errors.New("the target has to be made read-only")
)

// targetMode is how the target treats its other clients.
type targetMode struct {
	client.Identity
	featureLevel int
}

func readTargetMode(ctx context.Context, target *client.Client) (targetMode, error) {
	me, err := target.Admin().WhoAmI(ctx)
	if err != nil || me.Standby {
		return targetMode{me, level.Standby}, err
	}
	clusterMap, err := target.Admin().LatestClusterMap(ctx)
	if err != nil {
		return targetMode{}, err
	}
	return targetMode{me, clusterMap.FeatureLevel}, nil
}

// canBeReadOnly reports whether a cluster is able to deny writes.
func canBeReadOnly(mode client.AccessMode, featureLevel int) bool {
	return mode == client.AccessOn || featureLevel >= level.Standby
}

// isLeftWritable reports whether the target accepts writes although it could deny them.
func (t targetMode) isLeftWritable() bool {
	return !t.ReadOnly && canBeReadOnly(t.Mode, t.featureLevel)
}

// canBeStandby reports whether protectTarget puts the target into standby mode.
func (t targetMode) canBeStandby() bool { return t.featureLevel >= level.Standby }

// needsChange reports whether the target could deny more writes than it does. It may then have accepted some, even if it is read-only
// now: reopening ends the standby mode, and only a mirror restores that.
func (t targetMode) needsChange() bool {
	return t.isLeftWritable() || (!t.Standby && t.canBeStandby())
}

// protectTarget makes the target read-only.
func (m *mirror) protectTarget(ctx context.Context) error {
	const cause = "without authentication, the target accepts writes until you run 'kvctl upgrade finish' on it"
	state := m.partitions[0].cursor.State
	switch {
	case m.targetMode.needsChange():
		return m.makeReadOnly(ctx)
	case m.targetMode.ReadOnly:
		return nil
	case state == "" || state == StatePromoted:
		return fmt.Errorf("%w: %s", ErrUnprotected, cause)
	case m.phase == phaseStarting:
		m.opts.reportf(cause)
	}
	return nil
}

// setSyncing makes the target deny reads, or serve them again. The target denies them only while the cursor is in StateCopying, so
// that whichever process comes next ends that.
func (m *mirror) setSyncing(ctx context.Context, running bool) error {
	clusterMap, err := m.target.Admin().LatestClusterMap(ctx)
	if err != nil || clusterMap.FeatureLevel < level.SyncDeniesReads {
		return err
	}
	_, err = m.target.Admin().SetSyncing(ctx, running, m.partitions[0].cursorRevision)
	return err
}

// pollTargetMode returns an error if the target needs protectTarget again, because it has been upgraded or made writable. Failed
// requests are ignored, because they must not hold up the keys.
func (m *mirror) pollTargetMode(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, accessTimeout)
	defer cancel()

	mode, err := readTargetMode(ctx, m.target)
	if err != nil || !mode.needsChange() {
		return nil // the next poll tries again
	}
	if cursor, _, _ := readCursor(ctx, m.target, CursorKey); cursor.State == StatePromoted {
		return ErrPromoted
	}
	return errNotStandby
}

// lacksAuthentication reports whether only the source requires authentication. A read-only target cannot disable it.
func (m *mirror) lacksAuthentication(ctx context.Context) (bool, error) {
	if m.targetMode.Mode == client.AccessOn {
		return false, nil
	}
	required, err := follow.RequiresAuthentication(ctx, m.source)
	if err != nil {
		return false, fmt.Errorf("query the source: %w", err)
	}
	return required, nil
}

// checkCanAuthenticate returns ErrUnprotected if ensureAuthentication is bound to fail. It changes nothing.
func (m *mirror) checkCanAuthenticate(ctx context.Context) error {
	if m.mirrorsAccess() && follow.IsAdministrator(m.targetMode.Identity) {
		return nil
	}
	lacks, err := m.lacksAuthentication(ctx)
	if lacks {
		return errTargetOpen
	}
	return err
}

// ensureAuthentication enables authentication in the target if the source has it. Keys may be written only if it has succeeded
// after they were written in the source.
func (m *mirror) ensureAuthentication(ctx context.Context) error {
	if lacks, err := m.lacksAuthentication(ctx); !lacks {
		return err
	}

	m.accessPolledAt = time.Time{}
	if err := m.pollAccess(ctx); err != nil {
		return err
	}
	me, err := m.target.Admin().WhoAmI(ctx)
	switch {
	case err != nil:
		return fmt.Errorf("query the target: %w", err)
	case me.Mode == client.AccessOn:
		m.targetMode.Mode = me.Mode
		return nil
	case m.partitions[0].cursor.Access && !isRejection(m.accessFailure):
		// A request has failed, or has reached a node that lags behind.
		return errors.Join(errors.New("authentication is not enabled in the target yet"), m.accessFailure)
	}
	return errTargetOpen
}

// makeReadOnly makes the target read-only, and undoes that if the target has been promoted meanwhile. A promotion writes the
// cursor before it reads the mode, so at least one of the two notices the other.
func (m *mirror) makeReadOnly(ctx context.Context) error {
	var changeErr error
	if m.targetMode.canBeStandby() {
		_, changeErr = m.target.Admin().MakeStandby(ctx)
	} else {
		_, changeErr = m.target.Admin().SetReadOnly(ctx, true)
	}
	if isRejection(changeErr) {
		return changeErr
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	cursor, writtenAt, err := readCursor(ctx, m.target, CursorKey)
	// With Options.AllowReplace, the target may have been promoted before the mirror started.
	promotedMeanwhile := cursor.State == StatePromoted && writtenAt != m.partitions[0].cursorRevision
	if err != nil || !promotedMeanwhile {
		return errors.Join(changeErr, err)
	}

	me, err := m.target.Admin().WhoAmI(ctx)
	if err == nil && !me.Demoted { // a demotion is another promotion's
		_, err = m.target.Admin().SetReadOnly(ctx, false)
	}
	if err != nil {
		return fmt.Errorf("the promoted target may be read-only (%s): run 'kvctl auth read-only off' on it", err.Error())
	}
	return nil
}
