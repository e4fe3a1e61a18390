package main

import (
	"context"
)

const dispatcherKey = "shop/dispatcher"

func init() {
	commands["announce"] = func(ctx context.Context, s *shop) error {
		return s.lead(ctx, func(ctx context.Context) error {
			if err := s.announce(ctx); err != nil {
				return err
			}
			<-ctx.Done()
			return context.Cause(ctx)
		})
	}
}

// announce records this instance as the dispatcher. With the context of a former leader, it fails.
func (s *shop) announce(ctx context.Context) error {
	if _, err := s.kv.Put(ctx, dispatcherKey, []byte(s.name)); err != nil {
		return err
	}
	s.log.Printf("%s is the dispatcher", s.name)
	return nil
}
