package mirror

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/follow"
)

// protectTarget makes the target read-only when Follow starts. If that is impossible, it only warns.
func (m *mirror) protectTarget(ctx context.Context) error {
	if m.phase != phaseStarting {
		return nil
	}
	m.unprotected = true
	mode, err := m.protectIfPossible(ctx)
	if err == nil && mode != client.AccessOn {
		m.opts.reportf("authentication is disabled on the target, so any client can write to it; such writes will be lost")
	}
	return err
}

// protectOnceAuthenticated makes the target read-only if its authentication has been enabled since the last call. Failures are
// only reported, because they must not hold up the keys.
func (m *mirror) protectOnceAuthenticated(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, accessTimeout)
	defer cancel()

	_, err := m.protectIfPossible(ctx)
	newFailure := err != nil && !follow.SameFailure(err, m.protectFailure, context.DeadlineExceeded)
	if newFailure && m.unprotected {
		m.opts.reportf("cannot make the target read-only; retrying: %v", err)
	}
	m.protectFailure = err
}

// protectIfPossible makes an unprotected target read-only, which requires authentication. It returns the authentication mode.
func (m *mirror) protectIfPossible(ctx context.Context) (client.AccessMode, error) {
	me, err := m.target.Admin().WhoAmI(ctx)
	if err != nil {
		return "", err
	}
	if me.Mode != client.AccessOn {
		m.unprotected = true
		return me.Mode, nil
	}

	if m.unprotected && !me.ReadOnly {
		err = m.makeReadOnly(ctx)
	}
	if errors.Is(err, client.ErrRefused) {
		m.opts.reportf("other clients can write to the target, and such writes will be lost: %v", err)
		err = nil
	}
	m.unprotected = err != nil
	return me.Mode, err
}

// makeReadOnly makes the target read-only, and undoes that if the target has been promoted meanwhile. A promotion writes the
// cursor before it reads the mode, so at least one of the two notices the other.
func (m *mirror) makeReadOnly(ctx context.Context) error {
	_, changeErr := m.target.Admin().SetReadOnly(ctx, true)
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
