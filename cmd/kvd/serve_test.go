package main

import (
	"context"
	"log/slog"
	"testing"

	"github.com/kvd-io/kvd/server"
)

// TestStopWhileOpening: a signal while a node is opening its data leads to a regular stop.
func TestStopWhileOpening(t *testing.T) {
	t.Setenv("GOMAXPROCS", "1") // serve would change the number for the tests after this one
	stopped, stop := context.WithCancel(t.Context())
	stop()
	const anyPort = "127.0.0.1:0"
	err := serve(stopped, []server.Config{{
		DataDir:      t.TempDir(),
		ListenClient: anyPort,
		ListenPeer:   anyPort,
		ListenHTTP:   anyPort,
		Logger:       slog.New(slog.DiscardHandler),
	}}, nil)
	if err != nil {
		t.Errorf("it ends with %v", err)
	}
}
