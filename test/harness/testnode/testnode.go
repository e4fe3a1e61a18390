// Package testnode runs one complete node in the test process, on loopback and in real time. For clusters and virtual
// time, use test/integration/sim.
//
// This package is not a stable API; see docs/internals/formats.md.
package testnode

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/singlenode"
)

// AnyPort is the listen address for a free loopback port.
const AnyPort = "127.0.0.1:0"

// Config returns the configuration of a single-node cluster in a temporary directory, without gateway ports. The test
// fails if the node logs that one of its ports failed.
func Config(t testing.TB) server.Config {
	t.Helper()
	return server.Config{
		DataDir:      t.TempDir(),
		Shards:       server.DefaultShards,
		ListenClient: AnyPort,
		ListenPeer:   AnyPort,
		ListenHTTP:   AnyPort,
		Timing:       singlenode.Timing,
		Logger:       slog.New(slog.NewTextHandler(portFailures{t}, &slog.HandlerOptions{Level: slog.LevelError})),
	}
}

// Open starts a node and closes it when the test finishes. The node may not be ready yet.
func Open(t testing.TB, cfg server.Config) *embed.Node {
	t.Helper()
	n, err := embed.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), poll.Timeout())
		defer cancel()
		if err := n.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return n
}

// Start is like Open, but waits until the node is ready.
func Start(t testing.TB, cfg server.Config) *embed.Node {
	t.Helper()
	n := Open(t, cfg)
	poll.Eventually(t, poll.Timeout(), time.Millisecond, n.Ready)
	return n
}

// portFailures is a log output that reports failed ports to the test.
type portFailures struct{ t testing.TB }

func (p portFailures) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte(" port failed")) {
		p.t.Errorf("the node logged %s", line)
	}
	return len(line), nil
}
