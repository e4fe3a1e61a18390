package leases

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// renew renews a lease, as a client would. A lease is managed by the shard that has the lease's owner slot. While the
// slot is moving and no shard owns it, renew does nothing.
func (s *shards) renew(lease uint64) (ttl time.Duration, hasOwner bool) {
	s.t.Helper()
	for shard, k := range s.lessors {
		kept, err := k.KeepAlive(s.t.Context(), []uint64{lease})
		if err != nil {
			s.t.Fatal(err)
		}
		if owned, _ := s.Shard(shard).Slots(); owned.Has(slot.OfLease(lease)) {
			return kept[0], true
		}
	}
	return 0, false
}

// countLive returns the number of shards in which a lease lives.
func (s *shards) countLive(lease uint64) (n int) {
	for shard := range s.lessors {
		if s.Shard(shard).Leases().IsLive(lease) {
			n++
		}
	}
	return n
}

func (s *shards) put(shard uint32, key []byte, lease uint64) {
	s.t.Helper()
	if err := s.lessors[shard].EnsureAttachment(s.t.Context(), lease, slot.Of(key)); err != nil {
		s.t.Fatal(err)
	}
	s.mustExecute(shard, &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: []byte("x"), Lease: lease}}})
}

// TestLeaseMoves: a lease whose owner slot moves has its full TTL in the new shard. When it ends there, its keys are
// deleted on both shards.
func TestLeaseMoves(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease := s.grant(2 * time.Second)
		stays := s.KeyOnShard(1, 1)
		moves := s.KeyOnShard(1, 2)
		s.put(1, stays, lease)
		s.put(1, moves, lease)

		time.Sleep(1500 * time.Millisecond)
		s.StartMove(t, 1, 2, slot.OfLease(lease), slot.Of(moves)).Finish()
		time.Sleep(1800 * time.Millisecond)
		if ttl, _ := s.renew(lease); ttl != 2*time.Second {
			t.Fatalf("1.8 s after it has moved, the lease has a TTL of %v", ttl)
		}

		time.Sleep(1800 * time.Millisecond)
		if s.countLive(lease) != 1 || s.Shard(1).Get(t, stays) == "" || s.Shard(2).Get(t, moves) == "" {
			t.Fatal("the lease has ended early")
		}
		time.Sleep(time.Second)
		if a, b := s.Shard(1).Get(t, stays), s.Shard(2).Get(t, moves); s.countLive(lease) != 0 || a != "" || b != "" {
			t.Errorf("the lease lives in %d shards, and its keys are %q and %q", s.countLive(lease), a, b)
		}
	})
}

// TestLeaseInUnownedSlot: a shard has given up the owner slot of a lease, and the new owner is down for an hour.
// No client can renew the lease, and it does not end. When the first shard gets the slot back, the lease has its full TTL.
func TestLeaseInUnownedSlot(t *testing.T) {
	for _, another := range []bool{false, true} {
		withShards(t, func(t *testing.T, s *shards) {
			lease := s.grant(2 * time.Second)
			time.Sleep(1900 * time.Millisecond)

			h := s.StartMove(t, 1, 2, slot.OfLease(lease))
			time.Sleep(time.Hour)
			if _, hasOwner := s.renew(lease); hasOwner {
				t.Error("a shard owns the slot")
			}
			if another {
				s.Shard(1).Elect() // the next leader must not let the lease expire either
				time.Sleep(time.Hour)
			}

			h.Abort()
			time.Sleep(1900 * time.Millisecond)
			if s.countLive(lease) == 0 {
				t.Fatal("the lease has ended early")
			}
			time.Sleep(300 * time.Millisecond)
			if s.countLive(lease) != 0 {
				t.Error("the lease never ends")
			}
		})
	}
}

// TestLateExpiryAfterMove: a leader finds that a lease has expired, and the entry that ends it comes late. The lease was
// in another shard meanwhile, where it was renewed.
func TestLateExpiryAfterMove(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease := s.grant(time.Minute)
		_, before := s.Shard(1).Slots()
		late := leaseCommand(fsm.LeaseExpire{Leases: []uint64{lease}, Term: 1, LayoutRevision: before}.Op())
		s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish()
		s.StartMove(t, 2, 1, slot.OfLease(lease)).Finish()
		if outcomes, err := s.Shard(1).Propose(t.Context(), late, 0); err != nil || outcomes[0].Code != fsm.AttemptEnded || s.countLive(lease) != 1 {
			t.Errorf("the late end: %v, %v, and the lease lives in %d shards", outcomes, err, s.countLive(lease))
		}
	})
}

// TestEndReachesMovedKeys: a lease ends just after a slot with one of its keys has moved, and the map does not say so
// yet. The old owner of the slot has nothing to delete. The lease must not be forgotten before the new owner has
// deleted the key.
func TestEndReachesMovedKeys(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		key, lease := s.KeyOnShard(2, 0), s.grant(time.Minute)
		s.put(2, key, lease)

		h := s.StartMove(t, 2, 1, slot.Of(key))
		ended := make(chan error, 1)
		go func() {
			_, err := s.lessors[1].Revoke(t.Context(), leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease)
			ended <- err
		}()
		for _, step := range []func(){h.Commit, h.DropFromOld, func() {}} {
			time.Sleep(5 * time.Second)
			if s.Shard(1).Leases().Len() == 0 {
				t.Fatal("the lease is forgotten, and its key is left")
			}
			step()
		}

		h.PublishMap()
		if err := <-ended; err != nil || s.Shard(1).Get(t, key) != "" {
			t.Errorf("the lease is revoked (%v), and its key is %q", err, s.Shard(1).Get(t, key))
		}
	})
}

// TestEndReachesOneOfTwo: two slots have keys of a lease. One has moved, and the map does not say so yet. The old owner
// deletes the key of the other slot, and must report that only this one is done.
func TestEndReachesOneOfTwo(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		stays := s.KeyOnShard(2, 0)
		moved := s.KeyOnShard(2, 1)
		lease := s.grant(time.Minute)
		h := s.StartMove(t, 2, 1, slot.Of(moved))
		h.Commit()
		h.DropFromOld()
		s.put(1, moved, lease)
		s.put(2, stays, lease)

		time.AfterFunc(5*time.Second, h.PublishMap)
		if _, err := s.lessors[1].Revoke(t.Context(), leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease); err != nil {
			t.Fatal(err)
		}
		if a, b := s.Shard(2).Get(t, stays), s.Shard(1).Get(t, moved); a != "" || b != "" {
			t.Errorf("the lease has ended, and its keys are %q and %q", a, b)
		}
	})
}

// TestRevokeWhileMoving: the owner slot of a lease moves while its revocation waits for a shard that is down. The
// caller gets ErrWrongShard, and the new shard completes the revocation.
func TestRevokeWhileMoving(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		var available atomic.Bool
		serve := s.Shard(2).Serve
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			if !available.Load() {
				return nil, errors.New("down")
			}
			return serve(ctx, req)
		}

		key, lease := s.KeyOnShard(2, 0), s.grant(time.Minute)
		s.put(2, key, lease)
		revoke := leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op())
		revoke.ClientId = 7
		revoke.FirstRev = s.Shard(1).Clock().Now()
		revoke.Commands[0].Seq = 1
		ended := make(chan error, 1)
		go func() {
			_, err := s.lessors[1].Revoke(t.Context(), revoke, lease)
			ended <- err
		}()

		time.Sleep(time.Second)
		s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish()
		if err := <-ended; !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("the old owner says %v", err)
		}
		if s.Shard(2).Get(t, key) == "" {
			t.Error("the key is gone early")
		}

		available.Store(true)
		if out, err := s.lessors[2].Revoke(t.Context(), revoke, lease); err != nil || out.Code != fsm.OK || s.Shard(2).Get(t, key) != "" {
			t.Errorf("the new owner says %v, %v, and the key is %q", out, err, s.Shard(2).Get(t, key))
		}
	})
}

// TestAttachToMovedLease: the owner slot of a lease has moved, and the map does not say so yet. Callers must not
// conclude that the lease has ended.
func TestAttachToMovedLease(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease := s.grant(time.Minute)
		h := s.StartMove(t, 1, 2, slot.OfLease(lease))
		keySlot := slot.Of(s.KeyOnShard(1, 1))
		if err := s.lessors[1].EnsureAttachment(t.Context(), lease, keySlot); !errors.Is(err, slot.ErrWrongShard) {
			t.Errorf("after the owner slot has left, the old shard returns %v", err)
		}

		h.Commit()
		h.DropFromOld()
		for shard, k := range s.lessors {
			keySlot := slot.Of(s.KeyOnShard(shard, 1))
			if err := k.EnsureAttachment(t.Context(), lease, keySlot); (shard == 1 && !errors.Is(err, slot.ErrWrongShard)) || (shard == 2 && err != nil) {
				t.Errorf("before shard %d knows where the lease is: %v", shard, err)
			}
		}
		h.PublishMap()
		s.put(1, s.KeyOnShard(1, 1), lease)
	})
}

// TestAttachmentOfMovedSlot: a key is being attached to a lease. The lease's shard has already recorded that the key's
// slot may have keys of the lease. Before the slot gets its attachment, it moves away, the lease ends without any keys,
// and the slot returns. Then the attachment must not be created.
func TestAttachmentOfMovedSlot(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease, keySlot := s.grant(time.Minute), slot.Of(s.KeyOnShard(2, 0))
		serve := s.Shard(1).Serve
		s.Shard(1).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			reply, err := serve(ctx, req)
			if req.GetLeaseRegisterSlot() != nil {
				s.StartMove(t, 2, 1, keySlot).Finish()
				if _, err := s.lessors[1].Revoke(t.Context(), leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease); err != nil {
					t.Error(err)
				}
				s.StartMove(t, 1, 2, keySlot).Finish()
			}
			return reply, err
		}

		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, keySlot); !errors.Is(err, slot.ErrWrongShard) || s.countLive(lease) > 0 {
			t.Errorf("attached: %v, and the lease lives in %d shards", err, s.countLive(lease))
		}
		if s.Shard(2).Leases().HasAttachment(lease, keySlot) {
			t.Error("there is an attachment to a lease that has ended")
		}
	})
}

// TestLockMoves: a lock moves to another shard while one client holds it and another one waits. The waiting client is
// woken in the old shard, and gets the lock in the new one when it is next. The lock also moves during its delay: the
// time after the end of the holder's lease in which no client gets the lock.
func TestLockMoves(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		name := s.KeyOnShard(1, 0)
		first, second := s.grant(time.Second), s.grant(time.Minute)
		acquire := func(shard uint32, lease uint64) (token uint64) {
			t.Helper()
			outcomes, err := s.Shard(shard).Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Lock{Lock: &logpb.LockOp{
				Name: name, Op: &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{Lease: lease, DelayMs: 5000}},
			}}}}}, 0)
			if err != nil || outcomes[0].Token == 0 {
				t.Fatal(outcomes, err)
			}
			return outcomes[0].Token
		}

		acquire(1, first)
		token := acquire(1, second)
		_, _, changed := s.Shard(1).Locks().WatchTicket(string(name), token)
		s.StartMove(t, 1, 2, slot.Of(name)).Finish()
		<-changed
		if held, waits := s.Shard(1).Locks().TicketStatus(string(name), token); held || waits {
			t.Error("the old shard still has the ticket")
		}

		expect := func(shard uint32, want bool) {
			t.Helper()
			if held, waits := s.Shard(shard).Locks().TicketStatus(string(name), token); held != want || waits == want {
				t.Errorf("shard %d: the second client holds the lock: %t, and waits: %t", shard, held, waits)
			}
		}
		expect(2, false)
		time.Sleep(1200 * time.Millisecond) // the first lease has ended, and the lock is delayed
		if !s.Shard(2).Locks().Get(string(name), 0 /* after */, 1).Delayed {
			t.Fatal("the lock is not delayed")
		}

		h := s.StartMove(t, 2, 1, slot.Of(name))
		time.Sleep(time.Minute) // no shard owns the slot
		h.Abort()
		time.Sleep(4900 * time.Millisecond)
		expect(2, false)

		s.StartMove(t, 2, 1, slot.Of(name)).Finish()
		time.Sleep(4900 * time.Millisecond)
		expect(1, false)
		time.Sleep(300 * time.Millisecond)
		expect(1, true)
	})
}
