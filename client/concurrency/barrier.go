package concurrency

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
)

// Barrier blocks waiters until it is released. It is stored as a key with the barrier's name.
type Barrier struct {
	session *Session
	name    string
}

// Barrier returns the barrier with the given name.
func (s *Session) Barrier(name string) Barrier { return Barrier{s, name} }

// Hold creates the barrier. It exists until Release, or until the session ends. Errors: client.ErrConditionFailed if
// the barrier exists, ErrSessionLost, ErrSessionClosed, and any error from client.Put.
func (b Barrier) Hold(ctx context.Context) error {
	if err := b.session.client.Internal().CheckScope(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}

	lease, err := b.session.Lease(ctx)
	if err == nil {
		_, err = b.session.client.Put(ctx, b.name, []byte(b.session.owner), client.CreateOnly(), client.WithLease(lease))
	}
	if err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	return nil
}

// Release removes the barrier, even if another session has created it. It returns the same errors as client.Delete.
func (b Barrier) Release(ctx context.Context) error {
	if _, err := b.session.client.Delete(ctx, b.name); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	return nil
}

// Wait waits until the barrier does not exist. Errors: ErrSessionLost, ErrSessionClosed, and any error from
// client.Watch.
func (b Barrier) Wait(ctx context.Context) error {
	ctx, stop := b.session.withSession(ctx)
	defer stop()

	held := false
	for update, err := range b.session.client.Watch(ctx, client.Key(b.name), client.Initial()) {
		if err != nil {
			return fmt.Errorf("barrier: %w", errors.Join(context.Cause(ctx), err))
		}
		for _, ev := range update.Events {
			held = !ev.Deleted
			if !held {
				return nil
			}
		}
		if update.Revision > 0 && !held {
			return nil
		}
	}
	return context.Cause(ctx)
}
