package releases

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

// downtime is how long after its capture a sample is opened.
const downtime = 10 * time.Second

// cluster runs the current code at the addresses of a sample.
type cluster struct {
	*sample
	t     *testing.T
	dial  dialFunc
	start func(nodes ...node) // on the sample's directories, or on new ones if it has none
	admin *client.Client      // set by connectAdmin
}

// simulate runs a test in virtual time at the date of the sample, and on a network in memory.
func simulate(t *testing.T, s *sample, test func(c *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(s.Time.Add(downtime)))
		hostName, _, err := net.SplitHostPort(s.Nodes[0].Peer)
		check(t, err)
		host := memnet.New().Host(hostName)

		var log bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&log, nil))
		t.Cleanup(func() {
			if t.Failed() {
				t.Log(&log)
			}
		})
		start := func(nodes ...node) {
			for _, n := range nodes {
				cfg := s.nodeConfig(n)
				cfg.Listen = host.Listen
				cfg.Dial = host.Dial
				cfg.Insecure = true // no address of this network counts as loopback
				cfg.Logger = logger.With("host", n.Name)
				testnode.Open(t, cfg)
			}
		}
		test(&cluster{sample: s, t: t, dial: host.Dial, start: start})
	})
}

func (c *cluster) connectAdmin() {
	c.admin = c.newClient(c.t, client.Config{Dial: c.dial, Token: c.AdminToken})
	c.t.Cleanup(func() { check(c.t, c.admin.Close()) })
}

func (s *sample) nodeConfig(n node) server.Config {
	cfg := server.Config{
		Name:           n.Name,
		DataDir:        s.path(n.Name),
		ListenClient:   n.Client,
		ListenPeer:     n.Peer,
		ListenHTTP:     n.HTTP,
		InitialCluster: map[string]string{},
		MaxMemory:      1 << 30,
	}
	for _, peer := range s.Nodes {
		cfg.InitialCluster[peer.Name] = peer.Peer
	}
	if s.Level >= withOperations {
		cfg.ClusterKeyFile = s.path(clusterKeyFile)
		cfg.ListenEtcd = n.Etcd
	}
	if s.restorerToken != "" {
		cfg.InitialUsers = s.path(usersFile)
		cfg.AwaitRestore = true
	}
	if s.Level >= withQuotas {
		cfg.ListenConsul = n.Consul
	}
	if s.Level >= withZooKeeper {
		cfg.ListenZooKeeper = n.ZooKeeper
	}
	return cfg
}

// newClient adds the endpoints and TLS to a configuration.
func (s *sample) newClient(t *testing.T, cfg client.Config) *client.Client {
	t.Helper()
	cfg.TLS = s.clientTLS(t)
	cfg.Timeout = patience
	for _, n := range s.Nodes {
		cfg.Endpoints = append(cfg.Endpoints, n.Client)
	}
	cl, err := client.New(cfg)
	check(t, err)
	return cl
}

// awaitLevel waits until the cluster is at a level at which it serves.
func (c *cluster) awaitLevel() {
	c.t.Helper()
	poll.Eventually(c.t, patience, pollInterval, func() error {
		m, err := c.admin.Admin().ClusterMap(c.t.Context())
		if err == nil && m.FeatureLevel < level.Oldest {
			return fmt.Errorf("got level %d, want %d", m.FeatureLevel, level.Oldest)
		}
		return err
	})
}

// awaitMove waits until the added shard has its slots.
func (c *cluster) awaitMove() {
	c.t.Helper()
	if c.Level < withOperations {
		return
	}
	poll.Eventually(c.t, patience, pollInterval, func() error {
		members, err := c.admin.Admin().Members(c.t.Context())
		if len(members.Open) > 0 {
			return fmt.Errorf("unfinished moves: %+v", members.Open)
		}
		m, mapErr := c.admin.Admin().ClusterMap(c.t.Context())
		if err := errors.Join(err, mapErr); err != nil {
			return err
		}
		if len(m.Shards) != initialShards+1 || m.Shards[initialShards].Slots == 0 {
			return fmt.Errorf("got the shards %+v, want a new one with slots", m.Shards)
		}
		return nil
	})
}

// checkConsistency compares the replicas of each shard.
func (c *cluster) checkConsistency() {
	c.t.Helper()
	poll.Eventually(c.t, patience, time.Second, func() error {
		shards, err := c.admin.Admin().CheckConsistency(c.t.Context())
		for _, s := range shards {
			if s.Verdict == client.VerdictDifferent {
				c.t.Fatalf("got %+v, want identical replicas", s)
			}
			if s.Verdict != client.VerdictSame {
				return fmt.Errorf("not all replicas were compared: %+v", s)
			}
		}
		return err
	})
}
