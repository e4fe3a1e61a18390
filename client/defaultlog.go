package client

import (
	"context"
	"log/slog"
)

// defaultLogHandler passes warnings to slog.Default, and drops everything below that level. It looks the logger up for each
// record, because an application may replace it after it has created a client.
type defaultLogHandler struct{}

func (defaultLogHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn && slog.Default().Enabled(ctx, level)
}

func (defaultLogHandler) Handle(ctx context.Context, record slog.Record) error {
	return slog.Default().With("logger", "kvd").Handler().Handle(ctx, record)
}

// WithAttrs and WithGroup keep the filter. The client's messages carry their own attributes.
func (h defaultLogHandler) WithAttrs([]slog.Attr) slog.Handler { return h }
func (h defaultLogHandler) WithGroup(string) slog.Handler      { return h }
