package consensus

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// TestRepeatedMessagesAreLimited: the Raft groups of many shards log a few lines about a node that is away, however
// long that lasts. Messages about other nodes, and errors that are about no node, are still logged.
func TestRepeatedMessagesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&out, nil))
		limiter := NewLogLimiter(logger)
		ctx, cancel := context.WithCancel(t.Context())
		go limiter.Run(ctx)
		defer func() { cancel(); synctest.Wait() }()
		lines := func(substr string) int {
			synctest.Wait()
			return strings.Count(out.String(), substr)
		}

		const shards = 64
		for i := range 3600 { // an hour
			for shard := range shards {
				l := newRaftLogger(logger.With("shard", shard), limiter)
				l.Error("failed to heartbeat to", "peer", raft.ServerAddress("n2"), "error", errors.New("port 4"+strings.Repeat("1", i%4)))
				if i < 60 {
					l.Warn("failed to contact", "server-id", raft.ServerID("n3"), "time", time.Second)
				}
			}
			time.Sleep(time.Second)
		}

		if n := lines("peer=n2"); n < 10 || n > 15 {
			t.Errorf("%d lines of n2 in an hour:\n%s", n, out.String())
		}
		if n := lines("n3"); n != 2 {
			t.Errorf("%d lines of n3, want one that it began and one that it ended:\n%s", n, out.String())
		}

		for shard := range 2 {
			l := newRaftLogger(logger.With("shard", shard), limiter)
			l.Error("failed to take snapshot", "error", errors.New("no space"))
			l.Error("failed to heartbeat to", "peer", raft.ServerAddress("n2"), "error", errors.New("frame is corrupt"))
		}
		if snapshot, frame := lines("no space"), lines("frame is corrupt"); snapshot != 2 || frame != 1 {
			t.Errorf("%d lines of 2 snapshots that failed, %d of a new error:\n%s", snapshot, frame, out.String())
		}
	})
}
