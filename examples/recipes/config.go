package main

import (
	"context"
	"errors"
	"maps"

	"github.com/kvd-io/kvd/client"
)

// watchConfig calls apply with all settings, at the start and after each revision that changes them.
func watchConfig(ctx context.Context, c *client.Client, apply func(map[string]string)) error {
	for ctx.Err() == nil {
		settings := map[string]string{}
		for update, err := range c.Watch(ctx, client.Prefix("app/config/"), client.Initial()) {
			if errors.Is(err, client.ErrCompacted) {
				break // start again from the current keys
			}
			if err != nil {
				return err
			}

			for i, event := range update.Events {
				if !update.Initial && i > 0 && event.KV.ModRevision != update.Events[i-1].KV.ModRevision {
					apply(maps.Clone(settings))
				}
				settings[event.KV.Key] = string(event.KV.Value)
				if event.Deleted {
					delete(settings, event.KV.Key)
				}
			}
			if update.Revision != 0 { // otherwise more of the initial keys follow
				apply(maps.Clone(settings))
			}
		}
	}
	return ctx.Err()
}
