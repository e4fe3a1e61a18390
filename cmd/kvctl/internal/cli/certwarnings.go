package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"

	"github.com/kvd-io/kvd/proto/secure"
)

// certificateWarnings is a log handler that prints a client's warnings about its certificates, and drops all else.
type certificateWarnings struct{ out io.Writer }

func (certificateWarnings) Enabled(_ context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn
}
func (h certificateWarnings) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h certificateWarnings) WithGroup(string) slog.Handler      { return h }

func (h certificateWarnings) Handle(_ context.Context, record slog.Record) error {
	if record.Message == secure.WarningMessage {
		for attr := range record.Attrs {
			fmt.Fprintln(h.out, "kvctl: warning: "+OneLine(attr.Value.String()))
		}
	}
	return nil
}
