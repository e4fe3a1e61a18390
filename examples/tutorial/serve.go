package main

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const retryDelay = time.Second

func init() {
	commands["serve"] = func(ctx context.Context, s *shop) error { return s.serve(ctx) }
}

// serve dispatches until ctx is done. Each attempt has a new watch, session and fencing token.
func (s *shop) serve(ctx context.Context) error {
	for {
		err := s.dispatch(ctx)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrUnauthenticated):
			return err // an operator has to fix the credentials
		case errors.Is(err, concurrency.ErrSessionLost):
			s.log.Printf("%s lost its session, and starts over", s.name)
		default:
			s.log.Printf("%s starts over after an error: %v", s.name, err)
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(retryDelay):
		}
	}
}
