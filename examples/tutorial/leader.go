package main

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
)

const (
	election = "shop/dispatch"
	// sessionTTL is how long a crashed leader blocks its successor.
	sessionTTL = 5 * time.Second
)

func init() {
	commands["elect"] = func(ctx context.Context, s *shop) error {
		return s.lead(ctx, func(ctx context.Context) error {
			<-ctx.Done()
			return context.Cause(ctx)
		})
	}
}

// leaderFunc is the work of a leader. It must return when ctx is done.
type leaderFunc func(ctx context.Context) error

// lead opens a session, and runs work whenever this instance is the leader.
func (s *shop) lead(ctx context.Context, work leaderFunc) (err error) {
	session, err := concurrency.NewSession(s.kv, concurrency.TTL(sessionTTL))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, session.Close(ctx)) }()

	s.log.Printf("%s is a candidate", s.name)
	return session.Election(election).Lead(ctx, []byte(s.name), func(ctx context.Context, token uint64) error {
		s.log.Printf("%s leads with token %d", s.name, token)
		return work(ctx)
	})
}
