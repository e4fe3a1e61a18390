package server

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"
)

// recentLogPage returns the page with the node's recent log.
func recentLogPage(r *recentLog) string {
	resp := httptest.NewRecorder()
	r.lines.ServeHTTP(resp, nil)
	return resp.Body.String()
}

// TestRecentLogHidesKeys: the recent log, which goes into reports of bugs, has no keys. The node's own log has them.
func TestRecentLogHidesKeys(t *testing.T) {
	var out bytes.Buffer
	r := newRecentLog(slog.NewTextHandler(&out, nil))
	log := slog.New(r).With("node", "n1")
	log.Error("store failed", "shard", 3, "error", fmt.Errorf("record of key %q: %w", `se"cret\`, errors.New("checksum does not match")))
	log.Warn("a lock was released by force", "lock", "secret", "token", 7, "service", "secret", "id", "secret", "check", "secret")
	log.Debug("not kept")
	got := recentLogPage(r)
	for _, want := range []string{"level=ERROR", "node=n1", "shard=3", "checksum does not match", "lock=... token=7"} {
		if !strings.Contains(got, want) {
			t.Errorf("it lacks %s:\n%s", want, got)
		}
	}
	if strings.Contains(got, "cret") || strings.Count(got, "\n") != 2 {
		t.Errorf("it tells:\n%s", got)
	}
	if strings.Count(out.String(), "cret") != 5 {
		t.Errorf("the node's own log has\n%s", &out)
	}
}

// TestRecentLogIsBounded: the recent log has the last lines in order, whatever the level of the node's own log.
func TestRecentLogIsBounded(t *testing.T) {
	r := newRecentLog(slog.DiscardHandler)
	log := slog.New(r)
	for i := range maxRecentLines + 10 {
		log.Info(strings.Repeat("x", 2*maxRecentLineBytes), "i", i)
		log.Info("line", "i", i)
	}
	got := recentLogPage(r)
	if n := strings.Count(got, "\n"); n != maxRecentLines || len(got) > maxRecentLines*(maxRecentLineBytes+1) {
		t.Errorf("%d lines, %d bytes", n, len(got))
	}
	if !strings.HasSuffix(got, fmt.Sprintf(" i=%d\n", maxRecentLines+9)) || strings.Contains(got, " i=9\n") {
		t.Errorf("it ends with %q", got[len(got)-50:])
	}
}
