package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"

	"github.com/kvd-io/kvd/internal/outagelog"
	"github.com/kvd-io/kvd/internal/secure"
)

// ClientLogger returns a logger that prints a client's warnings about its certificates and about outages, and drops all else.
// A client that has never reached its cluster needs no warning, because the command fails.
func ClientLogger(out io.Writer) *slog.Logger { return slog.New(clientLogHandler{out}) }

type clientLogHandler struct{ out io.Writer }

func (clientLogHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level >= slog.LevelInfo
}
func (h clientLogHandler) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h clientLogHandler) WithGroup(string) slog.Handler      { return h }

func (h clientLogHandler) Handle(_ context.Context, record slog.Record) error {
	switch record.Message {
	case secure.WarningMessage:
		h.printAttrs("kvctl: warning: ", record)
	case outagelog.LostMessage, outagelog.NoLeaderMessage:
		h.printAttrs("kvctl: warning: "+record.Message+": ", record)
	case outagelog.ReconnectedMessage:
		fmt.Fprintln(h.out, "kvctl: "+record.Message)
	}
	return nil
}

func (h clientLogHandler) printAttrs(prefix string, record slog.Record) {
	for attr := range record.Attrs {
		fmt.Fprintln(h.out, prefix+OneLine(attr.Value.String()))
	}
}
