package consensus

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// TestRaftLogKeys: Raft's log lines use the same keys as kvd's own, and never shadow the timestamp.
func TestRaftLogKeys(t *testing.T) {
	var out strings.Builder
	logger := slog.New(slog.NewTextHandler(&out, nil))
	newRaftLogger(logger, NewLogLimiter(logger)).With("last-term", 2).
		Warn("failed", "target", raft.Server{ID: "n3"}, "time", time.Second, "backoff time", hclog.Fmt("%dms", 10), "err", "EOF")
	const want = `msg="raft: failed" last_term=2 peer=n3 duration=1s backoff_time=10ms error=EOF` + "\n"
	if got := out.String(); !strings.HasSuffix(got, want) {
		t.Errorf("got %q, want suffix %q", got, want)
	}
}
