package backoff

import (
	"math"
	"testing"
	"time"
)

// Delays start at Min, double, and stay at Max.
func TestNext(t *testing.T) {
	for _, c := range []struct {
		policy         Policy
		previous, want time.Duration
	}{
		{Policy{10, 75}, 0, 10},
		{Policy{10, 75}, 3, 10},
		{Policy{10, 75}, 10, 20},
		{Policy{10, 75}, 37, 74},
		{Policy{10, 75}, 38, 75},
		{Policy{10, 75}, 75, 75},
		{Policy{10, 75}, 3000, 75},
		{Policy{10, 10}, 0, 10},
		{Policy{10, 4}, 0, 4},
		{Policy{10, math.MaxInt64}, math.MaxInt64 - 1, math.MaxInt64},
	} {
		if got := c.policy.Next(c.previous); got != c.want {
			t.Errorf("%+v.Next(%d) = %d, want %d", c.policy, c.previous, got, c.want)
		}
	}
}

// Jitter covers its whole range, and nothing outside of it.
func TestJitter(t *testing.T) {
	for _, c := range []struct {
		name         string
		jitter       func(time.Duration) time.Duration
		d, low, high time.Duration
	}{
		{"Jitter", Jitter, 8, 4, 8},
		{"Jitter", Jitter, 0, 0, 0},
		{"JitterAround", JitterAround, 8, 4, 11},
		{"JitterAround", JitterAround, 0, 0, 0},
	} {
		low, high := time.Hour, -time.Hour
		for range 2000 {
			got := c.jitter(c.d)
			low, high = min(low, got), max(high, got)
		}

		if low != c.low || high != c.high {
			t.Errorf("%s(%d) returned %d to %d, want %d to %d", c.name, c.d, low, high, c.low, c.high)
		}
	}
}
