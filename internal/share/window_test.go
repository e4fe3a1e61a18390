package share

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestWindow: a user gets three quarters of what others have left, and its units return after the window, not earlier.
// Units of an unknown user leave everyone a small share, which grows with time.
func TestWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w Window
		wantShare := func(user uint64, want int) {
			t.Helper()
			got := 0
			for ; w.Allows(user, 400, time.Minute); got++ {
				w.Take(user, time.Now(), time.Minute)
			}
			if got != want {
				t.Errorf("user %d took %d units, want %d", user, got, want)
			}
		}

		wantShare(1, 300)
		time.Sleep(59 * time.Second)
		wantShare(1, 0)
		wantShare(2, 75)
		time.Sleep(6 * time.Second)
		wantShare(1, 243)

		time.Sleep(2 * time.Minute)
		for range 300 {
			w.Take(UnknownUser, time.Now(), time.Minute)
		}
		wantShare(1, 8)
		time.Sleep(30 * time.Second)
		wantShare(1, 3)
		time.Sleep(30 * time.Second)
		wantShare(1, 9)
		wantShare(2, 16)
	})
}
