package replica

import (
	"testing"
	"time"
)

func TestReportedUnreachableTime(t *testing.T) {
	for unreachableFor, want := range map[time.Duration]uint64{
		0: 0, 900 * time.Millisecond: 0, time.Second: 1000, 3 * time.Second: 2000, 4 * time.Second: 4000, 90 * time.Second: 64000,
	} {
		if got := unreachableMs(unreachableFor); got != want {
			t.Errorf("unreachable for %s is reported as %d ms, want %d", unreachableFor, got, want)
		}
	}
}
