// Package loglimit limits how often a repeated message is logged.
package loglimit

import (
	"sync"
	"time"
)

// maxKeys bounds the memory of a Keyed. Beyond it, all keys are forgotten, so a new message is never suppressed.
const maxKeys = 256

// Limiter allows one log line per interval, and counts the lines that it suppresses. The zero value is ready for use,
// and it is safe for concurrent use.
type Limiter struct {
	mu         sync.Mutex // guards the fields below
	last       time.Time  // when a line was last allowed, or zero if none was
	suppressed int        // lines suppressed since then
}

// Allow reports whether to log a line now. If so, it also returns how many lines it has suppressed since the last one.
func (l *Limiter) Allow(now time.Time, interval time.Duration) (suppressed int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.last.IsZero() && now.Sub(l.last) < interval {
		l.suppressed++
		return 0, false
	}
	suppressed = l.suppressed
	l.last = now
	l.suppressed = 0
	return suppressed, true
}

// Reset makes the next call of Allow succeed.
func (l *Limiter) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = time.Time{}
}

// Keyed maintains a separate Limiter for each key, such as a message or a host. The zero value is ready for use, and it is
// safe for concurrent use.
type Keyed struct {
	mu    sync.Mutex // guards byKey
	byKey map[string]*Limiter
}

// Allow calls Allow on the Limiter for key.
func (k *Keyed) Allow(key string, now time.Time, interval time.Duration) (suppressed int, ok bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.byKey[key] == nil {
		if k.byKey == nil || len(k.byKey) >= maxKeys {
			k.byKey = make(map[string]*Limiter)
		}
		k.byKey[key] = new(Limiter)
	}
	return k.byKey[key].Allow(now, interval)
}
