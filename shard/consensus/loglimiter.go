package consensus

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/loglimit"
)

const (
	// repetitionInterval is how often a repeated message is logged.
	repetitionInterval = 5 * time.Minute
	// A repeated message has stopped when Raft has not logged it for repetitionTimeout.
	repetitionTimeout = 30 * time.Second
	// maxMessages limits how many distinct messages are tracked. Untracked messages are always logged.
	maxMessages = 1000
)

// LogLimiter rate-limits repeated messages from a node's Raft groups and transport. While a node is unreachable or quorum
// is lost, every shard logs the same messages several times a second. LogLimiter logs the first occurrence, a reminder
// every repetitionInterval, and a summary when the message stops.
type LogLimiter struct {
	logger *slog.Logger

	mu          sync.Mutex // guards repetitions
	repetitions map[messageKey]*repetition
}

// messageKey identifies a message about a peer. It is the same for all shards.
type messageKey struct{ msg, peer, err string }

// repetition tracks the occurrences of one message.
type repetition struct {
	began     time.Time // first occurrence
	last      time.Time // latest occurrence
	logged    time.Time // when the message was last logged
	times     int
	reminders loglimit.Limiter
}

func NewLogLimiter(logger *slog.Logger) *LogLimiter {
	return &LogLimiter{logger: logger, repetitions: make(map[messageKey]*repetition)}
}

// peerArgs are the names of the arguments in which Raft logs the peer that a message is about.
var peerArgs = map[string]bool{"peer": true, "from": true, "candidate": true}

// messageKeyOf returns the identity of a message with arguments.
func messageKeyOf(msg string, args []any) messageKey {
	key := messageKey{msg: msg}
	for i := 0; i+1 < len(args); i += 2 {
		switch name := fmt.Sprint(args[i]); {
		case peerArgs[name]:
			key.peer = fmt.Sprint(args[i+1])
		case name == "error":
			key.err = strings.Map(withoutDigits, fmt.Sprint(args[i+1]))
		}
	}
	return key
}

// withoutDigits drops digits, so that errors that differ only in a port or a time compare equal.
func withoutDigits(r rune) rune {
	if r >= '0' && r <= '9' {
		return -1
	}
	return r
}

// shouldLog records a message, and reports whether the caller should log it because it is new. It logs the reminders
// of repeated messages itself.
func (s *LogLimiter) shouldLog(msg string, args []any) bool {
	now := time.Now()
	key := messageKeyOf(msg, args)
	s.mu.Lock()
	defer s.mu.Unlock()

	r := s.repetitions[key]
	if r == nil {
		r = &repetition{began: now}
		if len(s.repetitions) < maxMessages {
			s.repetitions[key] = r
		}
	}
	r.last = now
	r.times++

	suppressed, ok := r.reminders.Allow(now, repetitionInterval)
	if !ok {
		return false
	}
	if r.times > 1 {
		attrs := append([]any{"times", suppressed + 1, "since", r.logged}, args...)
		s.logger.Warn(msg+" (ongoing)", attrs...)
	}
	r.logged = now
	return r.times == 1
}

// Warn logs a warning, unless it repeats an earlier one.
func (s *LogLimiter) Warn(msg string, args ...any) {
	if s.shouldLog(msg, args) {
		s.logger.Warn(msg, args...)
	}
}

// Run logs which messages have stopped, until ctx is done.
func (s *LogLimiter) Run(ctx context.Context) {
	tick := time.NewTicker(repetitionTimeout / 3)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			s.logStopped(time.Now())
		}
	}
}

func (s *LogLimiter) logStopped(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, r := range s.repetitions { // the order does not matter
		if now.Sub(r.last) < repetitionTimeout {
			continue
		}
		delete(s.repetitions, key)
		if r.times > 1 {
			lasted := r.last.Sub(r.began).Round(time.Second)
			s.logger.Info(key.msg+" (resolved)", "peer", key.peer, "times", r.times, "lasted", lasted)
		}
	}
}
