package server

import (
	"bytes"
	"context"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"sync"
)

// A node keeps its last maxRecentLines log lines in memory, each truncated to maxRecentLineBytes.
const (
	maxRecentLines     = 500
	maxRecentLineBytes = 2 << 10
)

// recentLog forwards records to the node's logger, and keeps the latest ones for bug reports. In the copies it redacts
// user data such as keys, which error messages put in quotes.
type recentLog struct {
	slog.Handler
	textHandler slog.Handler // writes to lines
	lines       *recentLines
}

func newRecentLog(logger slog.Handler) *recentLog {
	lines := &recentLines{}
	opts := &slog.HandlerOptions{ReplaceAttr: hideUserData}
	return &recentLog{Handler: logger, textHandler: slog.NewTextHandler(lines, opts), lines: lines}
}

// Enabled implements slog.Handler.
func (r *recentLog) Enabled(ctx context.Context, level slog.Level) bool {
	return r.textHandler.Enabled(ctx, level) || r.Handler.Enabled(ctx, level)
}

// Handle implements slog.Handler.
func (r *recentLog) Handle(ctx context.Context, record slog.Record) error {
	if r.textHandler.Enabled(ctx, record.Level) {
		_ = r.textHandler.Handle(ctx, record.Clone()) // it writes to memory, which cannot fail
	}
	if !r.Handler.Enabled(ctx, record.Level) {
		return nil
	}
	return r.Handler.Handle(ctx, record)
}

// WithAttrs implements slog.Handler.
func (r *recentLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &recentLog{r.Handler.WithAttrs(attrs), r.textHandler.WithAttrs(attrs), r.lines}
}

// WithGroup implements slog.Handler.
func (r *recentLog) WithGroup(name string) slog.Handler {
	return &recentLog{r.Handler.WithGroup(name), r.textHandler.WithGroup(name), r.lines}
}

var quotedTextRE = regexp.MustCompile(`"(?:[^"\\]|\\.)*"`)

// userDataKeys are the log keys of lock names, and of the Consul services and checks whose names are part of stored keys.
var userDataKeys = []string{"lock", "service", "id", "check"}

// hideUserData redacts the values of userDataKeys, and all quoted text.
func hideUserData(_ []string, a slog.Attr) slog.Attr {
	switch {
	case slices.Contains(userDataKeys, a.Key):
		return slog.String(a.Key, "...")
	case a.Value.Kind() == slog.KindString, a.Value.Kind() == slog.KindAny && a.Key != slog.LevelKey:
		return slog.String(a.Key, quotedTextRE.ReplaceAllString(a.Value.String(), `"..."`))
	}
	return a
}

// recentLines is a ring buffer of log lines.
type recentLines struct {
	mu   sync.Mutex // guards the fields below
	ring [maxRecentLines][]byte
	next int
}

// Write implements io.Writer. Each call must pass exactly one line.
func (l *recentLines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	line := p
	if len(line) > maxRecentLineBytes {
		// Limit the capacity, so that append does not modify p.
		line = append(line[:maxRecentLineBytes:maxRecentLineBytes], '\n')
	}
	l.ring[l.next%maxRecentLines] = bytes.Clone(line)
	l.next++
	return len(p), nil
}

// ServeHTTP implements http.Handler.
func (l *recentLines) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	l.mu.Lock()
	oldest := l.next % maxRecentLines
	inOrder := append(l.ring[oldest:len(l.ring):len(l.ring)], l.ring[:oldest]...)
	text := bytes.Join(inOrder, nil /* sep */)
	l.mu.Unlock()

	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = w.Write(text) // the client may have disconnected
}
