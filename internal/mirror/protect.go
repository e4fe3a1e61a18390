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

// A target is protected in three ways. Follow fails with ErrUnprotected if it cannot establish the last:
//
//   - It denies the writes of other clients. If it has accepted writes since the last copy, all keys are compared again.
//   - It denies reads during a copy, from level.SyncDeniesReads on.
//   - It requires authentication before it receives a key that its source serves only with authentication.

var (
	// ErrUnprotected means that the target would serve the keys of its source without credentials.
	ErrUnprotected = errors.New("the standby would not be protected")

	errTargetOpen = fmt.Errorf("%w: the source requires authentication, but the standby does not: give it the source's users with "+
		"'kvctl backup restore --access', and use credentials of an administrator in both clusters", ErrUnprotected)
	// errNotStandby makes Follow start over.
	errNotStandby = errors.New("the target has to be made read-only")
)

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

// pollTargetMode returns an error if the target is no longer a standby, because it has been made writable. Failed requests are
// ignored, because they must not hold up the keys.
func (m *mirror) pollTargetMode(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, accessTimeout)
	defer cancel()

	mode, err := m.target.Admin().WhoAmI(ctx)
	if err != nil || mode.Standby {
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
	if m.mirrorsAccess() && follow.IsAdministrator(m.targetMode) {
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

// protectTarget makes the target a standby, and undoes that if the target has been promoted meanwhile. A promotion writes the
// cursor before it reads the mode, so at least one of the two notices the other.
func (m *mirror) protectTarget(ctx context.Context) error {
	if m.targetMode.Standby {
		return nil
	}
	_, changeErr := m.target.Admin().MakeStandby(ctx)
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
