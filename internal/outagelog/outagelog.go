// Package outagelog logs that a client reaches no node, or no leader. Watches, lock waits and queue consumers retry without a
// deadline, so their callers see no error, even if the cause is permanent.
package outagelog

import (
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/kvd-io/kvd/internal/loglimit"
)

// Messages for a client that has reached its cluster before. kvctl prints them.
const (
	LostMessage        = "no node is reachable; retrying"
	NoLeaderMessage    = "a shard is unavailable; retrying"
	ReconnectedMessage = "reconnected to the cluster"
)

// reminderInterval is how often a lasting cause is logged again.
const reminderInterval = time.Hour

// Log follows the outages of one client. It is safe for concurrent use.
type Log struct {
	logger *slog.Logger
	delay  time.Duration

	mu           sync.Mutex // guards the fields below
	wasConnected bool
	current      *outage // nil while a node is reachable
	noLeader     *outage // the latest time in which a shard was unavailable, or nil
	lastNoLeader time.Time
}

type outage struct {
	began  time.Time
	causes loglimit.Keyed
	logged bool
}

// New returns a Log that ignores outages shorter than delay, so that an unstable network cannot flood the logger.
func New(logger *slog.Logger, delay time.Duration) *Log {
	return &Log{logger: logger, delay: delay}
}

// Begin records that no node has been reachable since began, unless an outage has already begun.
func (l *Log) Begin(began time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.current == nil {
		l.current = &outage{began: began}
	}
}

// RecordError logs why a node is unreachable, if there is an outage in which that cause is new.
func (l *Log) RecordError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.current == nil || time.Since(l.current.began) < l.delay {
		return
	}
	if _, ok := l.current.causes.Allow(causeOf(err), time.Now(), reminderInterval); !ok {
		return
	}

	l.current.logged = true
	if l.wasConnected {
		l.logger.Warn(LostMessage, "error", err)
	} else {
		l.logger.Warn("no endpoint is reachable yet; retrying", "error", err)
	}
}

// RecordNoLeader logs that a shard has no reachable leader although some node responds, if that has lasted. Retries fail about
// once per second, so a longer gap means that the shard has recovered.
func (l *Log) RecordNoLeader(shard uint32) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.current != nil {
		return
	}
	now := time.Now()
	if l.noLeader == nil || now.Sub(l.lastNoLeader) > l.delay {
		l.noLeader = &outage{began: now}
	}
	l.lastNoLeader = now
	if now.Sub(l.noLeader.began) < l.delay {
		return
	}
	if _, ok := l.noLeader.causes.Allow(NoLeaderMessage, now, reminderInterval); ok {
		l.logger.Warn(NoLeaderMessage, "error", fmt.Errorf("shard %d has no reachable leader: see `kvctl status`", shard))
	}
}

// End records that a node has responded.
func (l *Log) End() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.current != nil && l.current.logged && l.wasConnected {
		l.logger.Info(ReconnectedMessage)
	}
	l.current = nil
	l.wasConnected = true
}

// causeOf returns the innermost message of an error, without the ports and times that differ between attempts.
func causeOf(err error) string {
	text := err.Error()
	innermost := text[strings.LastIndex(text, ": ")+1:]
	return strings.Join(strings.FieldsFunc(innermost, func(r rune) bool { return !unicode.IsLetter(r) }), " ")
}
