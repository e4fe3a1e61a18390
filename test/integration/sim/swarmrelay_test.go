package sim

import (
	"slices"

	"github.com/kvd-io/kvd/client"
)

var _ = registerFeatures(feature{name: "relays", percent: 25, constant: true, configure: restrictClientPaths})

// restrictClientPaths puts most clients behind a load balancer, and lets each reach only some nodes directly, or none.
func restrictClientPaths(s *swarm) {
	s.config.ConfigureClient = func(host string, cfg *client.Config) {
		rng := s.random("relays", host)
		if rng.IntN(4) == 0 {
			return
		}
		restrictedPath{
			backends:  cfg.Endpoints,
			direct:    slices.DeleteFunc(slices.Clone(cfg.Endpoints), func(string) bool { return rng.IntN(3) > 0 }),
			blackHole: rng.IntN(2) == 0,
		}.apply(cfg)
	}
}
