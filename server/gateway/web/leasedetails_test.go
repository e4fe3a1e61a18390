package web

import (
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestLeaseCursorToken: a token keeps any key and any lock.
func TestLeaseCursorToken(t *testing.T) {
	rng := seeded.Rand(t)
	for range 1000 {
		names := make([]byte, rng.IntN(40))
		for i := range names {
			names[i] = byte(rng.UintN(256))
		}
		split := rng.IntN(len(names) + 1)
		want := leaseCursor{key: string(names[:split]), lock: string(names[split:])}
		if got, err := parseLeaseCursor(want.token()); got != want || err != nil {
			t.Fatalf("got %q and %v, want %q", got, err, want)
		}
	}
}

func FuzzParseLeaseCursor(f *testing.F) {
	f.Add("am9icw.eg")
	f.Fuzz(func(t *testing.T, token string) {
		at, err := parseLeaseCursor(token)
		if err != nil {
			return
		}
		if again, err := parseLeaseCursor(at.token()); again != at || err != nil {
			t.Errorf("%q was read as %q, and then as %q with the error %v", token, at, again, err)
		}
	})
}
