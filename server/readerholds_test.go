package server

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestLongHoldsShareTimeSlice: reads that ask for a whole slice join the one that has begun, and end with it. A read that
// comes too late waits for the next slice, and so does a transaction.
func TestLongHoldsShareTimeSlice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var holds readerHolds
		key, began := readerKey{user: 1, shard: 1}, time.Now()
		checkHold := func(forTxn bool, wantStart, wantEnd time.Duration) {
			t.Helper()
			end, err := holds.acquire(t.Context(), key, maxReaderTimeSlice, forTxn)
			if err != nil {
				t.Fatal(err)
			}
			if time.Since(began) != wantStart || end.Sub(began) != wantEnd {
				t.Errorf("the hold lasts from %v to %v, want from %v to %v", time.Since(began), end.Sub(began), wantStart, wantEnd)
			}
			time.AfterFunc(time.Until(end), func() { holds.release(key) })
		}
		checkHold(false, 0, maxReaderTimeSlice)
		time.Sleep(maxReaderTimeSlice - minSliceTimeToJoin)
		checkHold(false, maxReaderTimeSlice-minSliceTimeToJoin, maxReaderTimeSlice)
		time.Sleep(time.Millisecond)
		checkHold(false, 2*maxReaderTimeSlice, 3*maxReaderTimeSlice)
		time.Sleep(time.Millisecond)
		checkHold(true, 4*maxReaderTimeSlice, 5*maxReaderTimeSlice)
	})
}
