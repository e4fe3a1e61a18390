package sim

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/dnscache"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/history"
)

var _ = registerFeatures(
	feature{
		name:      "initial-users",
		percent:   20,
		constant:  true,
		needs:     []string{"auth"},
		configure: func(s *swarm) { withInitialUsers(s.t, &s.config, false) },
		start:     startStranger,
	},
	feature{
		name:     "initial-restore",
		percent:  15,
		constant: true,
		uses:     history.LeaseMemory,
		start:    func(s *swarm) { s.atEnd(cleanupPhase, s.restoreIntoClosedCluster) },
	},
	feature{name: "bootstrap-veto", percent: 15, constant: true, needs: []string{"initial-users"}, configure: dropInsecure},
	feature{name: "dns-faults", percent: 20, constant: true, disturbs: nameLookups, configure: useFaultyDNS},
)

// dropInsecure starts nodes without --insecure and without initial users once the cluster exists. They must still restart, join
// and be rebuilt.
func dropInsecure(s *swarm) {
	configure := s.config.ConfigureNode
	s.config.ConfigureNode = func(cfg *server.Config) {
		if configure != nil {
			configure(cfg)
		}
		if s.cluster != nil {
			cfg.Insecure = false
			cfg.InitialUsers = ""
		}
	}
}

// startStranger checks that no node ever serves a client without credentials, not even while it is being rebuilt.
func startStranger(s *swarm) {
	cfg := s.cluster.clientConfig("stranger", s.clientConfig("stranger"))
	cfg.Token = ""
	cfg.Timeout = s.callTimeout()
	rng := s.random("stranger")
	s.clients.run(func(ctx context.Context) {
		for endpoints := cfg.Endpoints; sleepFor(ctx, durationBelow(rng, 4*time.Second)); {
			cfg.Endpoints = []string{oneOf(rng, endpoints...)}
			cl, err := client.New(cfg)
			if err != nil {
				s.report(err)
				return
			}
			if _, err := cl.Admin().ClusterMap(ctx); err == nil {
				s.report(fmt.Errorf("%v served an unauthenticated client", cfg.Endpoints))
			} else if errors.Is(err, client.ErrUnauthenticated) {
				s.active("initial-users")
			}
			s.report(cl.Close())
		}
	})
}

// useFaultyDNS makes the lookups of nodes slow or unsuccessful during the faults.
func useFaultyDNS(s *swarm) {
	var delay atomic.Int64 // negative: lookups fail
	lookupHost := func(_ context.Context, host string) ([]string, error) {
		if d := time.Duration(delay.Load()); d < 0 || !sleepFor(s.t.Context(), d) {
			return nil, errors.New("DNS is down")
		}
		return []string{host}, nil
	}
	configure := s.config.ConfigureNode
	s.config.ConfigureNode = func(cfg *server.Config) {
		if configure != nil {
			configure(cfg)
		}
		cfg.Dial = dnscache.New(lookupHost, cfg.Dial).Dial
	}

	rng := s.random("dns")
	s.duringFaults(func(ctx context.Context) {
		defer delay.Store(0)
		for sleepFor(ctx, durationBelow(rng, 10*time.Second)) {
			delay.Store(int64(oneOf(rng, -1, 0, 2500*time.Millisecond)))
		}
	})
}

// restoreIntoClosedCluster interrupts an initial restore at random times, and crashes the node. The cluster must not serve a
// client before it has all keys and users.
func (s *swarm) restoreIntoClosedCluster(ctx context.Context, cl *client.Client) error {
	const prefix = "gated/"
	rng := s.random("initial-restore")
	for range 10 {
		s.changeTTLKey(ctx, cl, prefix, rng)
	}
	want := s.observe(ctx, cl, prefix, client.Prefix(prefix))
	store := archive.New(archive.FolderStore(filepath.Join(s.config.Dir, "initial-restore")))
	base, err := store.Create(ctx, archive.NewClusterSource(cl), archive.CreateOptions{})
	noError(s.t, err)

	cfg := Config{Nodes: 1, Shards: 1 + rng.IntN(3), Latency: time.Millisecond}
	token := withInitialUsers(s.t, &cfg, true)
	c := Start(s.t, cfg)
	defer c.Close()
	c.Token = token
	app, restorer := c.Connect("app", client.Config{}), c.Connect("restorer", client.Config{Restorer: true})
	for limit := 10 * time.Millisecond; ; limit += limit/8 + durationBelow(rng, limit) {
		c.WaitReady(recoverTimeout, "n1")
		if _, err := app.GetWithInfo(s.deadline(2*time.Second), prefix); err == nil {
			break
		}

		attempt, cancel := context.WithTimeout(ctx, limit)
		_, err := store.Restore(attempt, restorer, base, archive.RestoreOptions{Initial: true})
		cancel()
		if ctx.Err() != nil || limit > recoverTimeout {
			return errors.Join(errors.New("the restore did not open the cluster"), err)
		}
		if rng.IntN(4) == 0 {
			c.Crash("n1")
			c.StartNode("n1")
		}
	}

	s.active("initial-restore")
	got := s.observe(ctx, c.Connect("checker", client.Config{Token: s.cluster.Token}), prefix, client.Prefix(prefix))
	_, err = cl.DeletePrefix(ctx, prefix)
	return errors.Join(err, want.compareKeys(got, true))
}
