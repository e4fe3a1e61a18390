package loglimit

import (
	"strconv"
	"testing"
	"time"
)

// The first line is allowed, then one per interval, with the number of lines in between.
func TestLimiter(t *testing.T) {
	var l Limiter
	start := time.Now()
	for _, c := range []struct {
		elapsed    time.Duration
		reset      bool
		suppressed int
		ok         bool
	}{
		{elapsed: 0, ok: true},
		{elapsed: 1},
		{elapsed: 9},
		{elapsed: 10, suppressed: 2, ok: true},
		{elapsed: 19},
		{elapsed: 19, reset: true, suppressed: 1, ok: true},
		{elapsed: 100, ok: true},
	} {
		if c.reset {
			l.Reset()
		}
		if suppressed, ok := l.Allow(start.Add(c.elapsed), 10); suppressed != c.suppressed || ok != c.ok {
			t.Errorf("Allow at %d = %d, %v, want %d, %v", c.elapsed, suppressed, ok, c.suppressed, c.ok)
		}
	}
}

// Keys do not suppress each other, and any number of them takes bounded memory.
func TestKeyed(t *testing.T) {
	var k Keyed
	now := time.Now()
	for i := range 3 * maxKeys {
		key := strconv.Itoa(i)
		if _, ok := k.Allow(key, now, time.Second); !ok {
			t.Fatalf("the first line of key %s was suppressed", key)
		}
		if _, ok := k.Allow(key, now, time.Second); ok {
			t.Fatalf("the second line of key %s was allowed", key)
		}
		if len(k.byKey) > maxKeys {
			t.Fatalf("%d keys are remembered, want at most %d", len(k.byKey), maxKeys)
		}
	}
}
