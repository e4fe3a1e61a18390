package main

import (
	"context"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

const dispatcherKey = "shop/dispatcher"

func init() {
	commands["announce"] = func(ctx context.Context, s *shop) error {
		return s.lead(ctx, func(ctx context.Context, _ *concurrency.Session, token uint64) error {
			if err := s.announce(ctx, token); err != nil {
				return err
			}
			<-ctx.Done()
			return context.Cause(ctx)
		})
	}
}

// announce records this instance as the dispatcher. It fails with client.ErrFenced unless token is the leader's.
func (s *shop) announce(ctx context.Context, token uint64) error {
	if _, err := s.kv.Put(ctx, dispatcherKey, []byte(s.name), client.WithFence(election, token)); err != nil {
		return err
	}
	s.log.Printf("%s is the dispatcher", s.name)
	return nil
}
