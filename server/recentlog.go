package server

import (
	"bytes"
	"context"
	"log/slog"
	"net/http"
	"regexp"
	"sync"
)

// A node remembers the last maxRecentLines of its log, each cut to maxRecentLineBytes bytes.
const (
	maxRecentLines     = 500
	maxRecentLineBytes = 2 << 10
)

// recentLog passes records on to the logger of the node, and remembers the last ones for a report of a bug. In the
// remembered lines it hides what users have stored, such as keys, which errors have in quotation marks.
type recentLog struct {
	slog.Handler
	textHandler slog.Handler // writes to lines
	lines       *recentLines
}

func newRecentLog(logger slog.Handler) *recentLog {
	lines := &recentLines{}
	return &recentLog{logger, slog.NewTextHandler(lines, &slog.HandlerOptions{ReplaceAttr: hideUserData}), lines}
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

// hideUserData hides the names of locks, and everything in quotation marks.
func hideUserData(_ []string, a slog.Attr) slog.Attr {
	switch {
	case a.Key == "lock":
		return slog.String(a.Key, "...")
	case a.Value.Kind() == slog.KindString, a.Value.Kind() == slog.KindAny && a.Key != slog.LevelKey:
		return slog.String(a.Key, quotedTextRE.ReplaceAllString(a.Value.String(), `"..."`))
	}
	return a
}

// recentLines remembers the last lines that were written to it.
type recentLines struct {
	mu   sync.Mutex // guards the fields below
	ring [maxRecentLines][]byte
	next int
}

// Write implements io.Writer: p is a line.
func (l *recentLines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	line := p
	if len(line) > maxRecentLineBytes {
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
	text := bytes.Join(append(l.ring[oldest:len(l.ring):len(l.ring)], l.ring[:oldest]...), nil)
	l.mu.Unlock()

	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = w.Write(text) // the client may have disconnected
}
