package transport

import (
	"testing"
	"time"
)

// TestLastLedAt: a leader has certainly led at the time when it sent the messages that a quorum
// has acknowledged in its term.
func TestLastLedAt(t *testing.T) {
	g := &Replica{id: "n1"}
	three, five := []string{"n1", "n2", "n3"}, []string{"n1", "n2", "n3", "n4", "n5"}
	want := func(name string, term uint64, voters []string, want time.Time) {
		t.Helper()
		if got := g.LastLedAt(term, voters); !got.Equal(want) {
			t.Errorf("%s: %v, want %v", name, got, want)
		}
	}
	unixTime := func(seconds int) time.Time { return time.Unix(int64(seconds), 0) }

	want("no follower has acknowledged", 3, three, time.Time{})
	if g.LastLedAt(3, []string{"n1"}).IsZero() {
		t.Error("the only voter leads")
	}

	g.proofs.record("n2", 3, unixTime(99), unixTime(10))
	want("one of two others", 3, three, unixTime(10))
	want("one of four others", 3, five, time.Time{})

	g.proofs.record("n3", 3, unixTime(99), unixTime(5))
	want("the newer of two", 3, three, unixTime(10))
	want("the older of two", 3, five, unixTime(5))

	g.proofs.record("n3", 3, unixTime(99), unixTime(4)) // comes late
	want("a response out of order", 3, five, unixTime(5))
	want("without a vote of its own", 3, []string{"n2", "n3", "n4"}, unixTime(5))
	want("another term", 4, three, time.Time{})

	g.proofs.record("n2", 4, unixTime(99), unixTime(20))
	g.proofs.record("n3", 3, unixTime(99), unixTime(30))
	want("a response of an earlier term", 4, three, unixTime(20))
	want("an earlier term", 3, three, time.Time{})
}
