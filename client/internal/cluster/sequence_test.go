package cluster

import (
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestSeqSpaceAcked compares a space with a list of the outstanding numbers: acked is always the number before the
// first of them.
func TestSeqSpaceAcked(t *testing.T) {
	rng := seeded.Rand(t)
	s := newSeqSpace()
	var outstanding []uint64 // sorted
	for range 200_000 {
		if rng.IntN(100) < 55 && !s.full() {
			outstanding = append(outstanding, s.issue())
		} else if len(outstanding) > 0 {
			i := rng.IntN(len(outstanding))
			if rng.IntN(4) > 0 {
				i = rng.IntN(min(len(outstanding), 8)) // mostly in order
			}
			s.finish(outstanding[i])
			s.finish(outstanding[i]) // finishing a number twice changes nothing
			outstanding = append(outstanding[:i], outstanding[i+1:]...)
		}

		want := s.next - 1
		if len(outstanding) > 0 {
			want = outstanding[0] - 1
		}
		if got := s.ackedUpTo(); got != want {
			t.Fatalf("acked %d, want %d", got, want)
		}
		if full := s.next-want-1 >= seqWindow; s.full() != full {
			t.Fatalf("full %v with %d numbers", s.full(), s.next-want-1)
		}
	}

	s.finish(s.next + 5) // was never issued
	if s.next <= s.ackedUpTo() {
		t.Fatal("acked what was not issued")
	}
}

// TestFullSpaceIsReplaced: one write that stays outstanding does not stop others.
func TestFullSpaceIsReplaced(t *testing.T) {
	sh := &Shard{ID: 1, routing: new(routing)}
	first := sh.currentSeqSpace()
	for range seqWindow {
		first.issue()
	}
	for seq := uint64(2); seq <= seqWindow; seq++ {
		first.finish(seq)
	}
	if second := sh.currentSeqSpace(); second == first || second.clientID == first.clientID || second.clientID == 0 {
		t.Error("the full space was not replaced")
	}
	if first.ackedUpTo() != 0 {
		t.Error("the outstanding number is acknowledged")
	}
}
