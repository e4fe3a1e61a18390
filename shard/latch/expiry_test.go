package latch

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestRenewal: renewals extend a latch to 3.5 s, and no further.
func TestRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, id := newTable(), ID{ClientLatch: 1}
		table.Grant(Request{ID: id})

		began := time.Now()
		for range 3 {
			table.ExpireAfter(id, 2*time.Second)
			time.Sleep(time.Second)
		}
		<-table.ExpireAfter(id, 2*time.Second)
		if got, want := time.Since(began), 3500*time.Millisecond; got != want {
			t.Errorf("the latch lasted %v, want %v", got, want)
		}
	})
}

// TestExpiryEndsWithItsLatch: a latch lasts its whole time although an earlier one had the same ID.
func TestExpiryEndsWithItsLatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, id := newTable(), ID{ClientLatch: 1}
		table.Grant(Request{ID: id})
		table.ExpireAfter(id, 2*time.Second)
		time.Sleep(time.Second)
		table.Release(id)

		table.Grant(Request{ID: id})
		began := time.Now()
		<-table.ExpireAfter(id, 2*time.Second)
		if got, want := time.Since(began), 2*time.Second; got != want {
			t.Errorf("the latch lasted %v, want %v", got, want)
		}
	})
}
