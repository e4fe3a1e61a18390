package concurrency

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Once runs fn unless a call with the same name has already succeeded on any host. Success is recorded permanently in a
// key.
//
// If fn fails or its process dies, the next caller runs it, so fn may start more than once. Its context is canceled
// when another caller may start it. Its writes are fenced, as with Mutex.Do. It returns the same errors as
// Mutex.Do.
func (s *Session) Once(ctx context.Context, name string, fn func(ctx context.Context, token uint64) error) error {
	key := "once/{" + name + "}/done"
	lock := "once/{" + name + "}/lock"
	isDone := func(ctx context.Context) (bool, error) {
		_, err := s.client.Get(ctx, key)
		if errors.Is(err, client.ErrNotFound) {
			return false, nil
		}
		return err == nil, err
	}

	if finished, err := isDone(ctx); finished || err != nil {
		return err
	}
	return s.Mutex(lock).Do(ctx, func(ctx context.Context, token uint64) error {
		if finished, err := isDone(ctx); finished || err != nil {
			return err
		}
		if err := fn(ctx, token); err != nil {
			return err
		}

		// Record the completion even if ctx is done or an enclosing lock is lost by now. The fence ensures that this lock is still held.
		ctx, stop := context.WithTimeout(context.WithoutCancel(client.Unfenced(ctx)), cleanUpTimeout)
		defer stop()
		if _, err := s.client.Put(ctx, key, []byte(s.owner), client.WithFence(lock, token), client.AllowReserved()); err != nil {
			return fmt.Errorf("once %q: the function ran, but its completion could not be recorded: %w", name, err)
		}
		return nil
	})
}

// Lead runs fn whenever this candidate becomes the leader, until fn returns, ctx is done or the session ends. If the
// candidate loses leadership, the context of fn is canceled; fn must then return, and runs again on reelection.
// Session.Close waits for fn. If Campaign fails, Lead returns its error. See Held.Do for other errors.
func (e Election) Lead(ctx context.Context, value []byte, fn func(ctx context.Context, token uint64) error) error {
	for {
		leadership, err := e.Campaign(ctx, value)
		if err != nil {
			return err
		}
		err = leadership.Do(ctx, fn)
		campaignAgain := errors.Is(err, ErrLockLost) && e.mutex.session.Err() == nil && ctx.Err() == nil
		if !campaignAgain {
			return err
		}

		// Give other candidates a chance to lead first.
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
