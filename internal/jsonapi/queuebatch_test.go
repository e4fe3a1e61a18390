package jsonapi

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

func encodeOutcomes(outcomes []concurrency.Outcome) []byte {
	jobs := []map[string]any{}
	for _, o := range outcomes {
		job := map[string]any{"id": o.ID, "outcome": o.Action, "delay": o.Delay.String(), "reason": o.Reason, "max_attempts": o.MaxAttempts, "alone": o.Alone}
		job["queue"] = o.Queue
		if o.Visibility != 0 {
			job["visibility"] = o.Visibility.String()
		}
		jobs = append(jobs, job)
	}
	body, _ := json.Marshal(map[string]any{"jobs": jobs})
	return body
}

// TestParseOutcomes: each field arrives as it was sent, and no truncated body is accepted.
func TestParseOutcomes(t *testing.T) {
	rng := seeded.Rand(t)
	for range 200 {
		want := make([]concurrency.Outcome, rng.IntN(5))
		for i := range want {
			want[i] = concurrency.Outcome{
				Alone:       rng.IntN(2) == 0,
				ID:          fmt.Sprintf("%x-%x.1", rng.Uint64(), rng.Uint64()),
				Queue:       fmt.Sprint("hooks/", rng.IntN(3)),
				Action:      []concurrency.Action{"ack", "fail", "release", "renew"}[rng.IntN(4)],
				Delay:       time.Duration(rng.IntN(1e6)) * time.Millisecond,
				Reason:      string([]rune{'"', rng.Int32N(0xd800), '\\'}),
				MaxAttempts: rng.IntN(10),
				Visibility:  time.Duration(rng.IntN(3)) * time.Second,
			}
		}
		body := encodeOutcomes(want)
		if got, err := ParseOutcomes(body); err != nil || !slices.Equal(got, want) {
			t.Fatalf("%s: got %+v and %v", body, got, err)
		}
		if got, err := ParseOutcomes(body[:rng.IntN(len(body))]); err == nil {
			t.Fatalf("a part of %s: got %+v, want an error", body, got)
		}
	}
}

func FuzzParseOutcomes(f *testing.F) {
	f.Add([]byte(`{"jobs":[{"id":"a-b","outcome":"fail","delay":"1s","reason":"x","max_attempts":2,"visibility":"5s"}]}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		outcomes, err := ParseOutcomes(body)
		if err != nil {
			return
		}
		if again, err := ParseOutcomes(encodeOutcomes(outcomes)); err != nil || !slices.Equal(again, outcomes) {
			t.Errorf("%q was read as %+v, and then as %+v with the error %v", body, outcomes, again, err)
		}
	})
}
