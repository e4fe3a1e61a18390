package concurrency

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
)

// opaqueError does not mention its causes.
type opaqueError struct {
	text   string
	causes []error
}

func (e *opaqueError) Error() string   { return e.text }
func (e *opaqueError) Unwrap() []error { return e.causes }

// TestReason: a reason has each cause once, and any error yields one.
func TestReason(t *testing.T) {
	cycle := &opaqueError{text: "cycle"}
	cycle.causes = []error{cycle, cycle}
	q := &Queue{}
	for want, err := range map[string]error{
		"read: EOF":                 fmt.Errorf("read: %w", io.EOF),
		"fetch: dial: EOF: short":   &opaqueError{"fetch", []error{&opaqueError{"dial", []error{io.EOF}}, nil, errors.New("short")}},
		"cycle":                     cycle,
		"<nil>":                     (*fs.PathError)(nil),
		strings.Repeat("é", 1024/2): errors.New(strings.Repeat("é", 1024)),
	} {
		if got := q.outcomeOf(Message{}, err, false /* stopping */); got.Reason != want || got.Action != ActionFail {
			t.Errorf("got %+v, want a failure with the reason %q", got, want)
		}
	}
}

// TestSnoozeRange: no snooze makes the settle that carries it invalid.
func TestSnoozeRange(t *testing.T) {
	for delay, want := range map[time.Duration]time.Duration{-time.Second: 0, time.Minute: time.Minute, 1 << 62: client.MaxLeaseTTL} {
		if got := (&Queue{}).outcomeOf(Message{}, Snooze(delay), true /* stopping */); got != (Outcome{Action: ActionRelease, Delay: want}) {
			t.Errorf("Snooze(%v): got %+v, want a release for %v", delay, got, want)
		}
	}
}

// TestBackoffJitter: the delays after an attempt are spread over the documented range, also at the limit.
func TestBackoffJitter(t *testing.T) {
	q := &Queue{backoff: backoff.Policy{Min: 2 * time.Second, Max: time.Minute}}
	for attempts, high := range map[int]time.Duration{1: 3 * time.Second, 3: 12 * time.Second, 6: time.Minute, 1 << 30: time.Minute} {
		shortest, longest := high, time.Duration(0)
		for range 1000 {
			delay := q.backoffAfter(attempts)
			shortest = min(shortest, delay)
			longest = max(longest, delay)
		}
		if shortest < high*2/3 || longest > high || longest-shortest < high/4 {
			t.Errorf("attempt %d: got delays from %v to %v, want %v to %v", attempts, shortest, longest, high*2/3, high)
		}
	}
}
