package client_test

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// clientHost is the host name of the tests' clients in the simulated network.
const clientHost = "app"

// runInCluster runs a test in virtual time on a cluster, which has three nodes unless cfg says otherwise.
func runInCluster(t *testing.T, cfg sim.Config, test func(t *testing.T, c *sim.Cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, cfg)
		defer c.Close()
		c.WaitReady(30*time.Second, c.Names()...)
		test(t, c)
	})
}

// connect returns a client of a cluster. Its only endpoint is the first node, unless others are given. It sets the
// endpoints and, if missing, the dialer in cfg.
func connect(t *testing.T, c *sim.Cluster, cfg client.Config, endpoints ...string) (cl *client.Client, done func()) {
	t.Helper()
	if len(endpoints) == 0 {
		endpoints = c.Names()[:1]
	}
	for _, name := range endpoints {
		cfg.Endpoints = append(cfg.Endpoints, clientAddr(name))
	}
	if cfg.Dial == nil {
		cfg.Dial = c.Net.Host(clientHost).Dial
	}
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))

	cl, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return cl, func() {
		if err := cl.Close(); err != nil {
			t.Error(err)
		}
	}
}

func clientAddr(node string) string { return net.JoinHostPort(node, sim.ClientPort) }

// timeoutContext returns a context that ends after d of virtual time.
func timeoutContext(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// leaderOf returns the node that leads the shard of a key. It waits until there is one.
func leaderOf(t *testing.T, cl *client.Client, key string) string {
	t.Helper()
	shard := shardOf(t, cl, key)
	for range 100 {
		st, err := cl.Admin().Status(timeoutContext(t, 20*time.Second))
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range st.Shards {
			if s.ID == shard && s.Leader != "" {
				return s.Leader
			}
		}
		time.Sleep(100 * time.Millisecond)
	}
	t.Fatalf("no leader of shard %d", shard)
	return ""
}
