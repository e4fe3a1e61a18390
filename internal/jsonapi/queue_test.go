package jsonapi

import (
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestParseDue: a time in any zone is read exactly, in either case and with a space for the T. One without a zone is rejected.
func TestParseDue(t *testing.T) {
	rng := seeded.Rand(t)
	for range 1000 {
		want := time.Unix(0, rng.Int64()).In(time.FixedZone("", (rng.IntN(96)-48)*900))
		text := want.Format(time.RFC3339Nano)
		for _, text := range []string{text, strings.ToLower(text), strings.Replace(text, "T", " ", 1) + "\n"} {
			if got, err := ParseDue(text); !got.Equal(want) {
				t.Fatalf("%q: got %v and %v, want %v", text, got, err, want)
			}
		}
		if got, err := ParseDue(want.Format(time.DateTime)); err == nil {
			t.Fatalf("got %v for a time without a zone, want an error", got)
		}
	}
}

func FuzzParseDue(f *testing.F) {
	f.Add("2030-01-31T09:00:00.5+01:00")
	f.Fuzz(func(t *testing.T, text string) {
		due, err := ParseDue(text)
		if err == nil && !strings.Contains(text, due.Format(time.DateOnly)) {
			t.Errorf("%q was read as %v", text, due)
		}
	})
}
