package outagelog

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// TestLog: each cause of a lasting outage is logged once, however the attempts differ, and so is its end.
func TestLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		l := New(slog.New(slog.NewTextHandler(&out, nil)), 4*time.Second)
		fail := func(seconds int, formats ...string) {
			for i := range seconds {
				l.Begin(time.Now())
				for _, format := range formats {
					l.RecordError(fmt.Errorf(format, i))
				}
				time.Sleep(time.Second)
			}
		}
		want := func(lines int, text string) {
			t.Helper()
			if got := out.String(); strings.Count(got, "\n") != lines || !strings.Contains(got, text) {
				t.Errorf("got %q, want %d lines with %q", got, lines, text)
			}
			out.Reset()
		}
		const refused, expired = "node n%d: connection refused", "x509: certificate has expired: current time 12:00:%d"

		fail(60, refused)
		l.End()
		want(1, "no endpoint is reachable yet")

		l.RecordError(errors.New("only one node has failed"))
		fail(3, refused)
		l.End()
		want(0, "")

		fail(60, refused)
		want(1, LostMessage)
		fail(60, refused, expired)
		want(1, "certificate has expired")
		l.End()
		l.End()
		want(1, ReconnectedMessage)

		fail(5000, refused)
		want(2, "connection refused")
	})
}
