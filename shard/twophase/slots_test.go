package twophase

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
)

// handOver returns a transaction that moves a slot from shard 2 to shard 1.
func (s *shards) handOver(copied func() error) *Txn {
	moves := new(slot.Set)
	moves.Add(slot.Of(s.KeyOnShard(2, 0)))
	return &Txn{
		Group:      new(logpb.Group),
		Slots:      moves,
		Parts:      map[uint32]*logpb.Txn{1: {}, 2: {}},
		FinishCopy: func(context.Context, uint64) (*logpb.TakeSlots, error) { return nil, copied() },
	}
}

// TestSlotsComeBack: the old owner gets its slots back after a failed copy, even if a piece of the copy may be in the
// log.
func TestSlotsComeBack(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		txn := s.handOver(func() error { return fmt.Errorf("a piece: %w", consensus.ErrOutcomeUnknown) })
		if out, err := s.coordinators[1].Execute(t.Context(), txn); err == nil {
			t.Errorf("slots that were not copied have moved: %v", out)
		}
		time.Sleep(time.Second)
		if owned, _ := s.Shard(2).Slots(); !owned.Intersects(txn.Slots) {
			t.Error("no shard owns the slot")
		}
	})
}

// TestSlotsMoveUnderClientLatches: slots move although there is always a client latch.
func TestSlotsMoveUnderClientLatches(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		term, err := s.Shard(2).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		latches := s.Shard(2).Latches(term)

		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		for i := range uint64(4) {
			wg.Go(func() {
				for n := 1 + i; ctx.Err() == nil; n += 4 {
					q := latch.Request{
						ID:       latch.ID{ClientLatch: n},
						Age:      fsm.Age{Revision: s.Shard(2).Clock().Now()},
						Waits:    true,
						Accesses: []conflict.Access{conflict.Key(s.KeyOnShard(2, 0), true)},
					}
					if latches.Acquire(ctx, q) == nil {
						time.Sleep(10 * time.Millisecond)
						latches.Release(q.ID)
					}
				}
			})
		}

		time.Sleep(time.Second)
		moving, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		if _, err := s.coordinators[1].Execute(moving, s.handOver(func() error { return nil })); err != nil {
			t.Error(err)
		}

		stop()
		wg.Wait()
	})
}

// TestSlotsMoveUnderQueuedWrites: slots move although plain writes always wait among the client latches of a hot key.
func TestSlotsMoveUnderQueuedWrites(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		term, err := s.Shard(2).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		latches := s.Shard(2).Latches(term)
		hot := []conflict.Access{conflict.Key(s.KeyOnShard(2, 0), true)}

		var wg sync.WaitGroup
		defer wg.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		hold := func(id latch.ID, age fsm.Age) {
			if latches.Acquire(ctx, latch.Request{ID: id, Age: age, Waits: true, Accesses: hot}) == nil {
				time.Sleep(10 * time.Millisecond)
				latches.Release(id)
			}
		}
		for i := range uint64(4) {
			wg.Go(func() {
				for n := 1 + i; ctx.Err() == nil; n += 4 {
					hold(latch.ID{ClientLatch: n}, fsm.Age{Revision: s.Shard(2).Clock().Now()})
				}
			})
			wg.Go(func() {
				for ctx.Err() == nil {
					hold(latches.NewWriteID(), fsm.Age{Revision: s.Shard(2).Clock().Now()})
				}
			})
		}

		time.Sleep(time.Second)
		moving, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		if _, err := s.coordinators[1].Execute(moving, s.handOver(func() error { return nil })); err != nil {
			t.Error(err)
		}
	})
}

// TestSlotsMoveUnderSlowTxns: slots move although slow transactions overlap all the time.
func TestSlotsMoveUnderSlowTxns(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		term, err := s.Shard(2).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		latches := s.Shard(2).Latches(term)

		var wg sync.WaitGroup
		defer wg.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		wg.Go(func() {
			for seq := uint64(1); ctx.Err() == nil; seq++ {
				req := latch.Request{
					ID:       latch.ID{Txn: fsm.TxnID{Term: 1, Seq: seq}},
					Age:      youngest,
					Waits:    true,
					Accesses: []conflict.Access{conflict.Key(fmt.Append(nil, seq), true)},
				}
				if latches.Acquire(ctx, req) == nil {
					time.AfterFunc(time.Second, func() { latches.Release(req.ID) })
				}
				time.Sleep(10 * time.Millisecond)
			}
		})

		time.Sleep(time.Second)
		if _, err := s.coordinators[1].Execute(ctx, s.handOver(func() error { return nil })); err != nil {
			t.Error(err)
		}
	})
}

// TestBlockedMoveYields: a slot move that waits for a transaction in doubt blocks other writes only briefly, however often it
// has tried.
func TestBlockedMoveYields(t *testing.T) {
	const allowed = 1100 * time.Millisecond
	withShards(t, func(t *testing.T, s *shards) {
		term, err := s.Shard(1).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		latches := s.Shard(1).Latches(term)
		writeOf := func(key string) []conflict.Access { return []conflict.Access{conflict.Key([]byte(key), true)} }
		latches.Grant(latch.Request{ID: latch.ID{Txn: fsm.TxnID{Term: 99}}, Age: youngest, Accesses: writeOf("in doubt")})

		var wg sync.WaitGroup
		defer wg.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		wg.Go(func() { _, _ = s.coordinators[1].Execute(ctx, s.handOver(func() error { return nil })) })

		var longest time.Duration
		for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
			began := time.Now()
			write := latch.Request{ID: latches.NewWriteID(), Age: youngest, Waits: true, Accesses: writeOf("other")}
			if err := latches.Acquire(t.Context(), write); err != nil {
				t.Fatal(err)
			}
			latches.Release(write.ID)
			longest = max(longest, time.Since(began))
		}
		if longest == 0 || longest > allowed {
			t.Errorf("the longest write waited for %v, want a wait of at most %v", longest, allowed)
		}
	})
}

// TestSlotsStayMeanwhile: the old owner is not told to give up its slots while the new one could not take them over.
func TestSlotsStayMeanwhile(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.onStep = func(_ uint32, step string) {
			if step == StepPrepare {
				t.Error("the old owner is to give up its slots")
			}
		}
		term, err := s.Shard(1).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		s.Shard(1).Latches(term).Grant(latch.Request{ID: latch.ID{Txn: fsm.TxnID{Term: 99}}, Accesses: conflict.Everything()})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if out, err := s.coordinators[1].Execute(ctx, s.handOver(func() error { return nil })); err == nil {
			t.Errorf("slots have moved: %v", out)
		}
	})
}

// TestSecondLatchEvictsReads: a read latches the destination while a slow source prepares. The slots then have no owner, so the
// move does not yield to it.
func TestSecondLatchEvictsReads(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		term, err := s.Shard(1).AwaitLeadership(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		s.onStep = func(_ uint32, step string) {
			if step == StepPrepare {
				time.Sleep(slotsSourceWait + 100*time.Millisecond)
				read := latch.Request{ID: latch.ID{ClientLatch: 1}, Accesses: []conflict.Access{{Start: []byte("key")}}}
				s.Shard(1).Latches(term).Grant(read)
			}
		}

		if _, err := s.coordinators[1].Execute(t.Context(), s.handOver(func() error { return nil })); err != nil {
			t.Errorf("the move has yielded to the read: %v", err)
		}
	})
}

// TestSecondLatchOfMove: the destination is busy when a slow source has given up its slots. The caller learns of the release before
// the wait for the destination, even if that wait fails.
func TestSecondLatchOfMove(t *testing.T) {
	const sourceTime = slotsSourceWait + 100*time.Millisecond
	for _, tc := range []struct {
		busy, wantWait time.Duration
		wantErr        error
	}{
		{busy: slotsLatchWait / 2, wantWait: slotsLatchWait / 2},
		{busy: 2 * slotsLatchWait, wantWait: slotsLatchWait, wantErr: latch.ErrConflict},
	} {
		withShards(t, func(t *testing.T, s *shards) {
			term, err := s.Shard(1).AwaitLeadership(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			latches := s.Shard(1).Latches(term)
			s.onStep = func(_ uint32, step string) {
				if step == StepPrepare {
					time.Sleep(sourceTime)
					rival := latch.ID{Txn: fsm.TxnID{Term: 99}}
					latches.Grant(latch.Request{ID: rival, Accesses: conflict.Everything()})
					time.AfterFunc(tc.busy, func() { latches.Release(rival) })
				}
			}

			var releasedAt time.Time
			txn := s.handOver(func() error { return nil })
			txn.OnSlotsReleased = func() { releasedAt = time.Now() }
			if _, err := s.coordinators[1].Execute(t.Context(), txn); !errors.Is(err, tc.wantErr) {
				t.Errorf("busy for %v: got %v, want %v", tc.busy, err, tc.wantErr)
			}
			if waited := time.Since(releasedAt); waited.Round(100*time.Millisecond) != tc.wantWait {
				t.Errorf("busy for %v: the release was reported %v before the end, want %v", tc.busy, waited, tc.wantWait)
			}

			time.Sleep(time.Second)
			if owned, _ := s.Shard(2).Slots(); tc.wantErr != nil && !owned.Intersects(txn.Slots) {
				t.Error("no shard owns the slot")
			}
		})
	}
}
