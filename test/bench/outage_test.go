package main

import (
	"testing"
	"time"
)

// TestLongestGap: only gaps that end after the fault count, and a gap may last until the end of the test.
func TestLongestGap(t *testing.T) {
	start := time.Now()
	times := func(ms ...int) (list []time.Time) {
		for _, v := range ms {
			list = append(list, start.Add(time.Duration(v)*time.Millisecond))
		}
		return list
	}

	for _, c := range []struct {
		label    string
		putTimes []time.Time
		want     time.Duration
	}{
		{"across the fault", times(0, 90, 190, 200, 990), 790 * time.Millisecond},
		{"before the fault", times(0, 95, 105, 500, 995), 495 * time.Millisecond},
		{"to the end", times(0, 95), 905 * time.Millisecond},
	} {
		w := &writer{putTimes: c.putTimes}
		got, err := w.longestGap(times(100)[0], times(1000)[0])
		if err != nil || got != c.want {
			t.Errorf("%s: %v, %v; want %v", c.label, got, err, c.want)
		}
	}

	if _, err := (&writer{putTimes: times(150)}).longestGap(times(100)[0], times(1000)[0]); err == nil {
		t.Error("longestGap succeeded without a put before the fault")
	}
}
