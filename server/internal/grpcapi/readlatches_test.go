package grpcapi

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/latch"
)

// takeReadLatch waits until a latch is admitted, grants it, and returns when it expires.
func takeReadLatch(t *testing.T, slices *timeSlices, l *readLatch) time.Time {
	t.Helper()
	if err := slices.admit(t.Context(), l); err != nil {
		t.Fatal(err)
	}
	return slices.granted(l)
}

// timeToAdmit returns how long a short latch waits for a slice of a shard.
func timeToAdmit(t *testing.T, slices *timeSlices, shard uint32) time.Duration {
	t.Helper()
	began, l := time.Now(), &readLatch{shard: shard, user: 99, duration: time.Millisecond}
	takeReadLatch(t, slices, l)
	slices.release(l)
	return time.Since(began)
}

// TestLongLatchesShareTimeSlice: reads that request a whole slice join the one that has begun, and end with it. A read
// that comes too late waits for the next slice, and so does a transaction.
func TestLongLatchesShareTimeSlice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slices timeSlices
		began := time.Now()
		checkLatch := func(forTxn bool, wantStart, wantEnd time.Duration) {
			t.Helper()
			l := &readLatch{shard: 1, user: 1, duration: readTimeSlice, readOnly: true, forTxn: forTxn}
			end := takeReadLatch(t, &slices, l)
			if time.Since(began) != wantStart || end.Sub(began) != wantEnd {
				t.Errorf("the latch lasts from %v to %v, want from %v to %v", time.Since(began), end.Sub(began), wantStart, wantEnd)
			}
			time.AfterFunc(time.Until(end), func() { slices.release(l) })
		}

		checkLatch(false, 0, readTimeSlice)
		time.Sleep(readTimeSlice - minSliceTimeToJoin)
		checkLatch(false, readTimeSlice-minSliceTimeToJoin, readTimeSlice)
		time.Sleep(time.Millisecond)
		checkLatch(false, 2*readTimeSlice, 3*readTimeSlice)
		time.Sleep(time.Millisecond)
		checkLatch(true, 4*readTimeSlice, 5*readTimeSlice)
	})
}

// TestTimeSlicesArePerShard: a user who may write gets the whole duration of a latch. The pause after it applies to all users
// of the shard, and to no other shard.
func TestTimeSlicesArePerShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slices timeSlices
		l := &readLatch{shard: 1, user: 1, duration: time.Second}
		if got := time.Until(takeReadLatch(t, &slices, l)); got != time.Second {
			t.Errorf("the latch lasts %v, want 1s", got)
		}
		time.AfterFunc(time.Second, func() { slices.release(l) })
		time.Sleep(readTimeSlice)
		if got := timeToAdmit(t, &slices, 2); got != 0 {
			t.Errorf("a latch in another shard waited %v, want 0s", got)
		}
		if got, want := timeToAdmit(t, &slices, 1), 2*time.Second-readTimeSlice; got != want {
			t.Errorf("a latch of another user waited %v, want %v", got, want)
		}
	})
}

// TestLatchGrantedDuringPause: a latch that waits for writers blocks no other read. If it is granted during a pause, writers
// get the rest of that pause afterwards.
func TestLatchGrantedDuringPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slices timeSlices
		late, first := &readLatch{duration: time.Second}, &readLatch{duration: time.Second}
		if err := slices.admit(t.Context(), late); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		takeReadLatch(t, &slices, first)
		time.Sleep(300 * time.Millisecond)
		slices.release(first)
		time.Sleep(100 * time.Millisecond)
		slices.granted(late)
		time.AfterFunc(400*time.Millisecond, func() { slices.release(late) })
		if got := timeToAdmit(t, &slices, 0); got != time.Second {
			t.Errorf("the next latch waited %v, want 400ms for the slice and 600ms for the pauses", got)
		}
	})
}

// TestPauseAfterFrozenSlice: a process that is frozen during a time slice does not make readers wait as long again.
func TestPauseAfterFrozenSlice(t *testing.T) {
	for _, c := range []struct {
		latch readLatch
		want  time.Duration
	}{
		{readLatch{duration: time.Millisecond, readOnly: true}, readTimeSlice},
		{readLatch{duration: time.Millisecond}, time.Millisecond},
		{readLatch{duration: time.Hour}, maxReadLatchPause},
	} {
		synctest.Test(t, func(t *testing.T) {
			var slices timeSlices
			takeReadLatch(t, &slices, &c.latch)
			time.Sleep(20 * time.Second)
			slices.release(&c.latch)
			if got := timeToAdmit(t, &slices, 0); got > c.want {
				t.Errorf("after a latch of %v, the next one waited %v, want at most %v", c.latch.duration, got, c.want)
			}
		})
	}
}

// TestReadLatchesAreBounded: a user cannot queue more than the limit of latches. Other users can, and requests that were
// canceled do not count.
func TestReadLatchesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slices timeSlices
		request := func(ctx context.Context, user uint64) error {
			return slices.admit(ctx, &readLatch{user: user, duration: time.Millisecond, readOnly: true})
		}

		for range maxReadOnlyUserLatches {
			if err := request(t.Context(), 1); err != nil {
				t.Fatal(err)
			}
		}
		if err := request(t.Context(), 1); err == nil {
			t.Error("a latch beyond the limit was admitted")
		}
		if err := request(t.Context(), 2); err != nil {
			t.Errorf("a latch of another user: %v", err)
		}

		time.Sleep(readTimeSlice)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if err := request(canceled, 3); err == nil {
			t.Error("a latch was admitted after the end of the slice")
		}
		if got := slices.byShard[0].latchesByUser[3]; got != 0 {
			t.Errorf("%d latches are counted for a canceled request, want 0", got)
		}
	})
}

// TestWaitingTxnJoinsNextSlice: a transaction that has waited for a slice joins it, even if a read wakes up just before
// it. In virtual time both would wake up at the same time, so the test passes the times itself.
func TestWaitingTxnJoinsNextSlice(t *testing.T) {
	var s timeSlice
	start := time.Now()
	s.activate(&readLatch{readOnly: true}, start)
	now := start.Add(time.Millisecond)
	if !s.admits(now, start.Add(-time.Second), readTimeSlice) {
		t.Error("a transaction that has waited for the slice was not admitted")
	}
	if s.admits(now, now, readTimeSlice) {
		t.Error("a transaction that arrived during the slice was admitted")
	}
	if s.admits(start.Add(readTimeSlice), start.Add(-time.Second), readTimeSlice) {
		t.Error("a transaction was admitted at the end of the slice")
	}
}

// TestConcurrentLatchSkipsClosedSlice: a latch that is requested from many shards concurrently does not wait for a running
// slice, whose holders may wait for its client in another shard.
func TestConcurrentLatchSkipsClosedSlice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slices timeSlices
		takeReadLatch(t, &slices, &readLatch{duration: time.Second})
		time.Sleep(readTimeSlice)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err := slices.admit(ctx, &readLatch{duration: time.Second, impatient: true})
		if !errors.Is(err, shard.ErrLocked) {
			t.Errorf("the latch got %v, want ErrLocked", err)
		}
	})
}

// latchTest sends requests to a node with one shard, in virtual time.
type latchTest struct {
	t        *testing.T
	kv       *kvService
	latches  *latch.Table
	requests sync.WaitGroup
}

func withLatchTest(t *testing.T, test func(*testing.T, *latchTest)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		lt := &latchTest{t: t, kv: &kvService{service: openTestService(t)}}
		r, _ := lt.kv.shardNode.Replica(1)
		lt.latches = r.Leadership().Latches
		t.Cleanup(lt.requests.Wait)
		test(t, lt)
	})
}

// start sends a request in the background, and gives it 10 ms. The result reports whether it has succeeded by now.
func (lt *latchTest) start(request func(context.Context) error) (succeeded func() bool) {
	result := make(chan struct{}, 1)
	lt.requests.Go(func() {
		err := request(lt.t.Context())
		if err == nil {
			result <- struct{}{}
		} else if lt.t.Context().Err() == nil {
			lt.t.Error(err)
		}
	})
	time.Sleep(10 * time.Millisecond)
	return func() bool { return len(result) > 0 }
}

// latchRequest returns a request for a patient latch of 2 s. Without keys, it releases the latch.
func latchRequest(id uint64, keys ...string) *kvdpb.HoldRequest {
	req := &kvdpb.HoldRequest{Header: &kvdpb.Header{Shard: 1}, Hold: id, ForMs: 2000, Patient: true}
	for _, key := range keys {
		req.Keys = append(req.Keys, []byte(key))
	}
	return req
}

func (lt *latchTest) startReadLatch(id uint64, keys ...string) (granted func() bool) {
	return lt.start(func(ctx context.Context) error {
		_, err := lt.kv.Hold(ctx, latchRequest(id, keys...))
		return err
	})
}

func (lt *latchTest) release(id uint64) { lt.startReadLatch(id) }

func (lt *latchTest) startPut(key string) (done func() bool) {
	return lt.start(func(ctx context.Context) error {
		_, err := lt.kv.Put(ctx, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte(key)}})
		return err
	})
}

// TestJoiningReadOvertakesWrites: a read latch that joins a running slice is granted while a put waits for the slice. The put
// completes once both latches are released, in either order.
func TestJoiningReadOvertakesWrites(t *testing.T) {
	for _, order := range [][2]uint64{{1, 2}, {2, 1}} {
		withLatchTest(t, func(t *testing.T, lt *latchTest) {
			lt.startReadLatch(1, "a")
			putDone := lt.startPut("a")
			if granted := lt.startReadLatch(2, "a"); !granted() {
				t.Fatal("the second latch waits behind the put, want it granted")
			}

			lt.release(order[0])
			if putDone() {
				t.Errorf("the put completed while latch %d was held, want it to wait", order[1])
			}
			lt.release(order[1])
			if !putDone() {
				t.Error("the put still waits after both latches were released, want it completed")
			}
		})
	}
}

// TestRepeatedReadLatch: a request for a latch that is already granted returns at once, although the slice admits no more.
func TestRepeatedReadLatch(t *testing.T) {
	withLatchTest(t, func(t *testing.T, lt *latchTest) {
		lt.startReadLatch(1, "a")
		time.Sleep(readTimeSlice - time.Millisecond)
		if granted := lt.startReadLatch(1, "a"); !granted() {
			t.Error("the repeated request waits for its own latch, want it granted")
		}
	})
}

// TestReadJoinsAfterShorterRead: a read latch overtakes the writes that wait for its slice, even if the latch that joined
// before it is already released.
func TestReadJoinsAfterShorterRead(t *testing.T) {
	withLatchTest(t, func(t *testing.T, lt *latchTest) {
		lt.startReadLatch(1, "a")
		lt.startPut("a")
		lt.startReadLatch(2, "a")
		lt.release(2)
		if granted := lt.startReadLatch(3, "a"); !granted() {
			t.Error("the third latch waits behind the put, want it granted")
		}
	})
}

// TestJoiningReadDelaysOnlyItsKeys: a put does not wait for a later read latch on other keys.
func TestJoiningReadDelaysOnlyItsKeys(t *testing.T) {
	withLatchTest(t, func(t *testing.T, lt *latchTest) {
		lt.startReadLatch(1, "a")
		putDone := lt.startPut("a")
		lt.startReadLatch(2, "b")
		lt.release(1)
		if !putDone() {
			t.Error("the put waits for a latch on another key, want it completed")
		}
	})
}

// TestBlockedReadOvertakesNoWrite: a put gets the pause after its slice, even if a later read latch on its key waits for a
// stalled transaction.
func TestBlockedReadOvertakesNoWrite(t *testing.T) {
	withLatchTest(t, func(t *testing.T, lt *latchTest) {
		stalled := latch.ID{Txn: fsm.TxnID{Seq: 1}}
		lt.latches.Grant(latch.Request{ID: stalled, Accesses: []conflict.Access{conflict.Key([]byte("b"), true)}})

		lt.startReadLatch(1, "a")
		putDone := lt.startPut("a")
		lt.startReadLatch(2, "a", "b")
		lt.release(1)
		if !putDone() {
			t.Error("the put still waits after the end of the slice, want it completed")
		}
	})
}

// TestSlotMoveAmongQueuedReads: a slot move gets its latch although reads always wait among the transactions of a hot key.
// The pause after a time slice does not remove those reads from the queue.
func TestSlotMoveAmongQueuedReads(t *testing.T) {
	withLatchTest(t, func(t *testing.T, lt *latchTest) {
		const clients = 16
		for i := range uint64(clients) {
			lt.start(func(ctx context.Context) error {
				for id := 1 + i; ctx.Err() == nil; id += clients {
					req := latchRequest(id, "hot")
					req.Exclusive = i%4 != 0
					if _, err := lt.kv.Hold(ctx, req); err != nil {
						return err
					}
					time.Sleep(20 * time.Millisecond)
					if _, err := lt.kv.Hold(ctx, latchRequest(id)); err != nil {
						return err
					}
				}
				return nil
			})
		}
		time.Sleep(time.Second)

		move := latch.Request{ID: latch.ID{Txn: fsm.TxnID{Seq: 1}}, Accesses: conflict.Everything(), MovesSlots: true}
		defer lt.latches.Release(move.ID)
		for began := time.Now(); lt.latches.Acquire(t.Context(), move) != nil; time.Sleep(7 * time.Millisecond) {
			if time.Since(began) > 30*time.Second {
				t.Fatal("the move has died on every attempt for 30s, want it to get its latch")
			}
		}
	})
}
