package twophase

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// TestContendedPairs: two slots are reported only if transactions keep queuing for both, on different shards.
func TestContendedPairs(t *testing.T) {
	cold := func(n int) writtenSlot { return writtenSlot{uint16(100 + n), 3} }
	a, b, besideA := writtenSlot{1, 1}, writtenSlot{2, 2}, writtenSlot{3, 1}
	for name, c := range map[string]struct {
		txns    int
		wait    time.Duration
		written func(n int) []writtenSlot
		want    string
	}{
		"two hot keys":     {100, time.Second / 10, func(n int) []writtenSlot { return []writtenSlot{a, b, cold(n)} }, "[1:2 2:1]"},
		"short waits":      {100, time.Millisecond, func(int) []writtenSlot { return []writtenSlot{a, b} }, "[]"},
		"a stall":          {4, time.Minute, func(int) []writtenSlot { return []writtenSlot{a, b} }, "[]"},
		"one hot key":      {1000, time.Second, func(n int) []writtenSlot { return []writtenSlot{cold(n), a} }, "[]"},
		"already together": {1000, time.Second, func(n int) []writtenSlot { return []writtenSlot{a, besideA, cold(n)} }, "[]"},
		"rarely together": {1000, time.Second, func(n int) []writtenSlot {
			if n%50 == 0 {
				return []writtenSlot{a, b}
			}
			return []writtenSlot{cold(n), []writtenSlot{a, b}[n%2]}
		}, "[]"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var measured contention
				for n := range c.txns {
					measured.record(c.written(n), c.wait)
				}
				var got []string
				for _, pair := range measured.pairs() {
					got = append(got, fmt.Sprint(pair.Slot, ":", pair.Partner))
				}
				slices.Sort(got)
				if fmt.Sprint(got) != c.want {
					t.Errorf("got the pairs %v, want %s", got, c.want)
				}

				for range 120 {
					time.Sleep(time.Second)
					measured.pairs()
				}
				if len(measured.slots) != 0 {
					t.Errorf("%d slots are remembered after two minutes, want none", len(measured.slots))
				}
			})
		})
	}
}
