package client

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/limits"
)

// TestSpanSet: a set covers what it was built from and fits into a latch, and covers reports no key outside its spans.
func TestSpanSet(t *testing.T) {
	for seed := range uint64(50) {
		rng := rand.New(rand.NewPCG(seed, 0))
		randomKey := func() string { return fmt.Sprintf("%o", rng.IntN(1<<15)) }
		var spans []span
		for range 1 + rng.IntN(500) {
			o := rangeOptions{prefix: randomKey()}
			spans = append(spans, o.span(), keySpan([]byte(randomKey())))
		}

		for _, set := range []spanSet{newSpanSet(spans), newSpanSet(spans[2:]).widenedBy(spans[:2])} {
			if n := len(slices.DeleteFunc(slices.Clone(set), span.isKey)); n > limits.MaxTxnRanges {
				t.Fatalf("seed %d: got %d ranges, want at most %d", seed, n, limits.MaxTxnRanges)
			}
			for _, sp := range spans {
				if !set.covers(sp) {
					t.Fatalf("seed %d: the set lacks [%q, %q)", seed, sp.start, sp.end)
				}
				key := randomKey()
				want := slices.ContainsFunc(set, func(sp span) bool { return sp.contains(key) })
				if got := set.covers(keySpan([]byte(key))); got != want {
					t.Fatalf("seed %d: covers(%q) = %t, want %t", seed, key, got, want)
				}
			}
		}
	}
}
