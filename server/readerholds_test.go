package server

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestLongHoldsShareTimeSlice: holds that ask for a whole slice join the one that has begun, and end with it. One that comes
// too late waits for the end of the pause.
func TestLongHoldsShareTimeSlice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var holds readerHolds
		key, began := readerKey{user: 1, shard: 1}, time.Now()
		checkHold := func(wantStart, wantEnd time.Duration) {
			t.Helper()
			end, err := holds.acquire(t.Context(), key, maxReaderTimeSlice)
			if err != nil {
				t.Fatal(err)
			}
			if time.Since(began) != wantStart || end.Sub(began) != wantEnd {
				t.Errorf("the hold lasts from %v to %v, want from %v to %v", time.Since(began), end.Sub(began), wantStart, wantEnd)
			}
			time.AfterFunc(time.Until(end), func() { holds.release(key) })
		}
		checkHold(0, maxReaderTimeSlice)
		time.Sleep(maxReaderTimeSlice - enoughSliceTime)
		checkHold(maxReaderTimeSlice-enoughSliceTime, maxReaderTimeSlice)
		time.Sleep(time.Millisecond)
		checkHold(2*maxReaderTimeSlice, 3*maxReaderTimeSlice)
	})
}
