package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
)

// TestOutdatedPeerAddress: the address of a node in --initial-cluster counts when the node is created. Later it may be
// outdated.
func TestOutdatedPeerAddress(t *testing.T) {
	const old, now = "10.0.0.1:7401", "10.0.0.9:7401"
	for _, tc := range []struct {
		name                string
		exists, leads       bool
		named, listens, say string
	}{
		{"moved", true, false, old, now, now},
		{"translated", true, true, old, now, old},
		{"new node", false, false, old, now, old},
		{"name", true, false, "host1:7401", now, "host1:7401"},
		{"every interface", true, false, old, "[::]:7401", old},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cfg := Config{
				Name:           "n1",
				DataDir:        t.TempDir(),
				InitialCluster: map[string]string{"n1": tc.named},
				Logger:         slog.New(slog.DiscardHandler),
				Dial: func(context.Context, string) (net.Conn, error) {
					if !tc.leads {
						return nil, errors.New("nobody is there")
					}
					local, remote := net.Pipe()
					return local, remote.Close()
				},
			}
			if tc.exists {
				if err := os.WriteFile(filepath.Join(cfg.DataDir, "node.json"), nil, 0o600); err != nil {
					t.Fatal(err)
				}
			}

			listens, err := net.ResolveTCPAddr("tcp", tc.listens)
			if err != nil {
				t.Fatal(err)
			}
			if got := cfg.withDefaults().withNewIP(t.Context(), listens); got.AdvertisePeer != tc.say || got.InitialCluster["n1"] != tc.say {
				t.Errorf("advertises %s, names %s, want %s", got.AdvertisePeer, got.InitialCluster["n1"], tc.say)
			}
		})
	}
}
