package jsonapi

import (
	"fmt"
	"math"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

var incrementFormats = []string{
	`{"then": [{"increment": {"key": "n", "add": %d, "min": %d, "max": %d}}]}`,
	`then: [{increment: {key: n, add: %d, min: %d, max: %d}}]`,
}

// TestParseIncrement: all 64 bits of a delta and its bounds survive, in JSON and in YAML.
func TestParseIncrement(t *testing.T) {
	rng := seeded.Rand(t)
	for i := range 200 {
		want := [3]Integer{Integer(rng.Uint64()), math.MinInt64 + Integer(i/2), math.MaxInt64 - Integer(i/2)}
		txn, err := ParseTxn(fmt.Appendf(nil, incrementFormats[i%2], want[0], want[1], want[2]))
		if err != nil {
			t.Fatal(err)
		}
		inc := txn.Then[0].Increment
		if got := [3]Integer{*inc.Add, *inc.Min, *inc.Max}; got != want {
			t.Errorf("got %d, want %d", got, want)
		}
	}
}

// FuzzParseIncrement: no input panics, and an increment that is accepted has a delta.
func FuzzParseIncrement(f *testing.F) {
	for _, format := range incrementFormats {
		f.Add(fmt.Appendf(nil, format, -1, 0, 100))
	}
	f.Add([]byte(`then: [{increment: {key: n, add: null}}]`))
	f.Fuzz(func(t *testing.T, data []byte) {
		txn, err := ParseTxn(data)
		if err != nil {
			return
		}
		if _, err := txn.ToClient(); err != nil {
			return
		}
		for _, op := range txn.Then {
			if op.Increment != nil && op.Increment.Add == nil {
				t.Errorf("%q was accepted without add", data)
			}
		}
	})
}
