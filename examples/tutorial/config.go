package main

import (
	"cmp"
	"context"

	"github.com/kvd-io/kvd/client"
)

const configPrefix = "shop/{config}/"

func init() {
	commands["config"] = func(ctx context.Context, s *shop) error {
		return s.watchConfig(ctx, func() {})
	}
}

// watchConfig keeps s.carrier current until ctx is done or the watch fails. It calls applied after each update.
func (s *shop) watchConfig(ctx context.Context, applied func()) error {
	settings := map[string]string{}
	for update, err := range s.kv.Watch(ctx, client.Prefix(configPrefix), client.Initial()) {
		if err != nil {
			return err
		}
		for _, event := range update.Events {
			if event.Deleted {
				delete(settings, event.KV.Key)
			} else {
				settings[event.KV.Key] = string(event.KV.Value)
			}
		}
		if update.Revision == 0 {
			continue // more of the initial keys follow
		}

		carrier := cmp.Or(settings[configPrefix+"carrier"], "post")
		s.carrier.Store(carrier)
		s.log.Printf("the carrier is %s", carrier)
		applied()
	}
	return ctx.Err()
}
