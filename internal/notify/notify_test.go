package notify_test

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/internal/notify"
)

func TestSignalWakesAllWhoWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s notify.Signal
		s.Notify() // no waiters yet

		var woken atomic.Int32
		for range 3 {
			changed := s.Wait()
			go func() {
				<-changed
				woken.Add(1)
			}()
		}
		synctest.Wait()
		if n := woken.Load(); n != 0 {
			t.Fatalf("%d goroutines woke up before Notify", n)
		}

		s.Notify()
		synctest.Wait()
		if n := woken.Load(); n != 3 {
			t.Fatalf("Notify woke %d goroutines, want 3", n)
		}

		select {
		case <-s.Wait():
			t.Fatal("a channel from after Notify is closed already")
		default:
		}
	})
}

// TestSignalMissesNoChange lets goroutines wait for a state that changes all the time. If one missed the last change, it
// would hang.
func TestSignalMissesNoChange(t *testing.T) {
	const last = 1000
	var s notify.Signal
	var state atomic.Int64
	var waiters sync.WaitGroup

	for range 4 {
		waiters.Go(func() {
			for {
				changed := s.Wait()
				if state.Load() == last {
					return
				}
				<-changed
			}
		})
	}

	for range last {
		state.Add(1)
		s.Notify()
	}
	waiters.Wait()
}

func TestWake(t *testing.T) {
	wake := make(chan struct{}, 1)
	notify.Wake(wake)
	notify.Wake(wake) // does not block, and counts as the same
	<-wake
	select {
	case <-wake:
		t.Fatal("two calls woke the owner twice")
	default:
	}
}

func BenchmarkNotifyNoWaiters(b *testing.B) {
	var s notify.Signal
	for b.Loop() {
		s.Notify()
	}
}
