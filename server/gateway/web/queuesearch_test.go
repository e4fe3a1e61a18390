package web

import (
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestQueueRankToken: a token keeps any rank and any name.
func TestQueueRankToken(t *testing.T) {
	rng := seeded.Rand(t)
	for range 1000 {
		name := make([]byte, rng.IntN(20))
		for i := range name {
			name[i] = byte(rng.UintN(256))
		}
		want := rankedQueue{rank: int64(rng.Uint64()) >> rng.IntN(64), name: string(name)}
		if got, err := parseQueueRank(want.token()); got != want || err != nil {
			t.Fatalf("got %+v and %v, want %+v", got, err, want)
		}
	}
}

func FuzzParseQueueRank(f *testing.F) {
	f.Add("-17.am9icw")
	f.Fuzz(func(t *testing.T, token string) {
		q, err := parseQueueRank(token)
		if err != nil {
			return
		}
		if again, err := parseQueueRank(q.token()); again != q || err != nil {
			t.Errorf("%q was read as %+v, and then as %+v with the error %v", token, q, again, err)
		}
	})
}
