package client

import (
	"context"
	"errors"
	"log"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// TestDefaultLogger: without a logger, a client reports an outage to slog.Default, and nothing below a warning.
func TestDefaultLogger(t *testing.T) {
	defer log.SetFlags(log.Flags()) // SetDefault also redirects package log
	defer log.SetOutput(log.Writer())
	defer slog.SetDefault(slog.Default())

	synctest.Test(t, func(t *testing.T) {
		dial := func(context.Context, string) (net.Conn, error) { return nil, errors.New("no route") }
		c, err := New(Config{Endpoints: []string{"n1:7400"}, Dial: dial})
		if err != nil {
			t.Fatal(err)
		}
		var logged strings.Builder
		slog.SetDefault(slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelDebug})))

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, _ = c.Get(ctx, "k")
		c.cfg.Logger.Info("routine")
		_ = c.Close()

		got := logged.String()
		if !strings.Contains(got, "no endpoint is reachable") {
			t.Errorf("got the log %q, want a warning about the outage", got)
		}
		if strings.Count(got, "level=") != strings.Count(got, "level=WARN") {
			t.Errorf("got the log %q, want only warnings", got)
		}
	})
}
