package queue

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"time"
)

// TestNextRoundTrip: a record decodes to the job that it encodes, whatever the name.
func TestNextRoundTrip(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 1000 {
		want := Next{
			Name:     "a/" + string(rune(rng.IntN(0x800))),
			After:    PushID(Position(rng.IntN(MaxPriority+1), 0, NamedSequence(rng.Uint64()))),
			Priority: rng.IntN(MaxPriority + 1),
			Delay:    time.Duration(rng.Int64() >> rng.IntN(64)),
		}
		if rng.IntN(2) == 0 {
			want.Due = time.Unix(0, 1+rng.Int64N(1<<62))
		}
		if got, ok := DecodeNext(want.Encode()); !ok || got != want {
			t.Fatalf("got %+v and %t, want %+v", got, ok, want)
		}
	}
}

// TestStoredNext: the format must not change, and a due time before 1970 has passed.
func TestStoredNext(t *testing.T) {
	next := Next{Name: "job", After: "9ee0000000001", Priority: 3, Delay: 2, Due: time.Unix(-1<<40, 0)}
	const want = "\x01\x03\x00\x00\x00\x00\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00\x009ee0000000001/job"
	if got := string(next.Encode()); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func FuzzDecodeNext(f *testing.F) {
	f.Add((&Next{Name: "job", After: "9ee0000000001", Due: MaxDue}).Encode())
	f.Fuzz(func(t *testing.T, value []byte) {
		if next, ok := DecodeNext(value); ok && !bytes.Equal(next.Encode(), value) {
			t.Errorf("%q decodes to %+v, which encodes to %q", value, next, next.Encode())
		}
	})
}
