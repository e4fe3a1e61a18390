package server_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestPeerPortOnLoopbackWarns: a node whose peer port listens on loopback warns while it misses nodes on other hosts.
func TestPeerPortOnLoopbackWarns(t *testing.T) {
	for _, c := range []struct {
		name, other, advertised string
		warns                   bool
	}{
		{"another machine", "192.0.2.1:7401", "", true},
		{"the same machine", "127.0.0.2:7401", "", false},
		{"a port that is mapped", "192.0.2.1:7401", "192.0.2.9:7401", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := newCluster(t, 1)
			cfg := l.config("n1")
			cfg.InitialCluster = map[string]string{"n1": l.peers["n1"], "n2": c.other}
			cfg.AdvertisePeer = c.advertised
			if c.advertised != "" {
				cfg.InitialCluster["n1"] = c.advertised
			}
			cfg.Dial = func(context.Context, string) (net.Conn, error) { return nil, errors.New("there is no such machine") }
			n := openNode(t, cfg)

			const says = "which other hosts cannot reach"
			for end := time.Now().Add(poll.Timeout()); c.warns && !strings.Contains(n.Ready().Error(), says); time.Sleep(time.Millisecond) {
				if time.Now().After(end) {
					t.Fatalf("it only says: %v", n.Ready())
				}
			}
			if err := n.Ready(); err == nil || strings.Contains(err.Error(), says) != c.warns {
				t.Errorf("it says: %v", err)
			}
		})
	}
}
