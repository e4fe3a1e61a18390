package main

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
)

// Values of --log-format.
const (
	logFormatText = "text"
	logFormatJSON = "json"
)

const logFormatUsage = "log format: text (logfmt) or json (one object per line)"

func checkLogFormat(format string) error {
	if format != logFormatText && format != logFormatJSON {
		return fmt.Errorf("%q is not text or json", format)
	}
	return nil
}

// newLogger returns a logger that writes to w. It also sets the format of everything else that the process logs.
func (w *logWriter) newLogger(format string, level slog.Level) *slog.Logger {
	w.json.Store(format == logFormatJSON)
	return slog.New(w.handler(w, level))
}

// handler returns a handler that writes to out in w's format.
func (w *logWriter) handler(out io.Writer, level slog.Level) slog.Handler {
	if w.json.Load() {
		return slog.NewJSONHandler(out, &slog.HandlerOptions{Level: level, ReplaceAttr: stringifyAttr})
	}
	return slog.NewTextHandler(out, &slog.HandlerOptions{Level: level})
}

// stringifyAttr renders durations, enums and structs as strings. By default, they would become bare numbers and nested
// objects, and log indexers reject a key whose type varies between lines.
func stringifyAttr(_ []string, a slog.Attr) slog.Attr {
	if kind := a.Value.Kind(); kind == slog.KindDuration || kind == slog.KindAny {
		return slog.String(a.Key, a.Value.String())
	}
	return a
}

// libraryLog receives the unstructured output of gRPC and the standard log package, and wraps it in JSON if necessary.
type libraryLog struct{ logs *logWriter }

// Write implements io.Writer. p is one message.
func (l libraryLog) Write(p []byte) (int, error) {
	if !l.logs.json.Load() {
		return l.logs.Write(p)
	}
	l.logs.logError(strings.TrimSpace(string(p)))
	return len(p), nil
}

// logError logs an error regardless of --log-level.
func (w *logWriter) logError(msg string, args ...any) {
	slog.New(w.handler(w, slog.LevelError)).Error(msg, args...)
}

// logExit reports the error that makes the process exit. helpCommand is empty unless err is a usage error.
func (w *logWriter) logExit(err error, helpCommand string) {
	if w.json.Load() {
		w.logError("exiting", "error", err)
		return
	}
	fmt.Fprintf(w, "kvd: %v\n", err)
	if helpCommand != "" {
		fmt.Fprintf(w, "see '%s'\n", helpCommand)
	}
}
