package leases

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

// shards are two shards without Raft, each with a lessor.
type shards struct {
	*noraft.Cluster
	t       *testing.T
	lessors map[uint32]*Lessor
}

// withShards runs a test in virtual time with two shards that have leaders.
func withShards(t *testing.T, test func(t *testing.T, s *shards)) {
	synctest.Test(t, func(t *testing.T) {
		s := &shards{t: t, lessors: make(map[uint32]*Lessor)}
		s.Cluster = noraft.New(t, 2, func(shard *noraft.Shard, c *fsm.Config) {
			k := New(shard.ID, shard, slog.New(slog.DiscardHandler), 0 /* shrinkLimits */)
			shard.Run, shard.Serve = k.RunAsLeader, k.Serve
			c.OnLeaseGranted = k.OnGrant
			c.OnLeaseEnd = k.OnEnd
			c.OnLockDelay = k.OnLockDelay
			c.OnLayoutChange = k.OnSlotsMoved
			s.lessors[shard.ID] = k
		})
		for id := range s.lessors {
			s.Shard(id).Elect()
			defer s.Shard(id).Depose()
		}
		test(t, s)
	})
}

// mustExecute executes a command, and wants it to succeed.
func (s *shards) mustExecute(shard uint32, c *logpb.Command) fsm.Outcome {
	s.t.Helper()
	outcomes, err := s.Shard(shard).Propose(s.t.Context(), &logpb.Group{Commands: []*logpb.Command{c}}, 0)
	if err != nil || outcomes[0].Code != fsm.OK {
		s.t.Fatal(outcomes, err)
	}
	return outcomes[0]
}

// grant grants a lease in shard 1.
func (s *shards) grant(ttl time.Duration) (lease uint64) {
	s.t.Helper()
	home := uint32(slot.Of(s.KeyOnShard(1, 0)))
	return s.mustExecute(1, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{
		Grant: &logpb.LeaseGrant{Slot: home, TtlMs: uint64(ttl / time.Millisecond)},
	}}).Commands[0]).Lease
}

// TestAttachedKeyGoesWithItsLease: when a lease ends, its key on another shard is deleted. The lease's TTL begins again
// after a renewal, and when the shard gets a new leader.
func TestAttachedKeyGoesWithItsLease(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		key, lease := s.KeyOnShard(2, 0), s.grant(2*time.Second)
		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(key)); err != nil {
			t.Fatal(err)
		}
		s.mustExecute(2, &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: []byte("x"), Lease: lease}}})
		expectKey := func(want bool) {
			t.Helper()
			if got := s.Shard(2).Get(t, key) != ""; got != want {
				t.Errorf("the key is there: %v, want %v", got, want)
			}
		}

		time.Sleep(1500 * time.Millisecond)
		if left, err := s.lessors[1].KeepAlive(t.Context(), []uint64{lease}); err != nil || left[0] != 2*time.Second {
			t.Fatal(left, err)
		}
		time.Sleep(1500 * time.Millisecond)
		expectKey(true)

		s.Shard(1).Elect()
		time.Sleep(1800 * time.Millisecond)
		expectKey(true)

		time.Sleep(time.Second)
		expectKey(false)
		if n := s.Shard(1).Leases().Len(); n != 0 {
			t.Errorf("%d leases are left", n)
		}
	})
}

// TestAttachmentAfterTheEnd: a key is being attached to a lease on another shard. The lease's shard has already
// recorded that the key's slot may have keys of the lease. Before the key's shard proposes the attachment, the lease
// ends. Then the attachment must not be created.
func TestAttachmentAfterTheEnd(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		key, lease := s.KeyOnShard(2, 0), s.grant(time.Minute)
		serve := s.Shard(1).Serve
		var ended atomic.Bool
		s.Shard(1).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			reply, err := serve(ctx, req)
			if req.GetLeaseRegisterSlot() != nil {
				end := leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op())
				if _, err := s.lessors[1].Revoke(ctx, end, lease); err != nil {
					t.Error(err)
				}
				ended.Store(true)
			}
			return reply, err
		}

		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(key)); err != nil || !ended.Load() {
			t.Fatal(err, ended.Load())
		}
		if s.Shard(2).Leases().HasAttachment(lease, slot.Of(key)) {
			t.Error("there is an attachment to a lease that has ended")
		}
	})
}

// TestAttachManyKeys: a transaction attaches keys in many slots to a lease on another shard. It does not wait for one slot
// after another.
func TestAttachManyKeys(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		const keys, entry = 500, 10 * time.Millisecond
		lease, txn := s.grant(time.Minute), new(logpb.Txn)
		for i := range keys {
			txn.Then = append(txn.Then, &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: s.KeyOnShard(2, i), Lease: lease}}})
		}

		serve := s.Shard(1).Serve
		s.Shard(1).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			time.Sleep(entry)
			return serve(ctx, req)
		}

		began := time.Now()
		if err := s.lessors[2].EnsureAttachments(t.Context(), txn); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took > 5*entry {
			t.Errorf("%d attachments took %v, where an entry takes %v", keys, took, entry)
		}
		for _, w := range txn.Then {
			if !s.Shard(2).Leases().HasAttachment(lease, slot.Of(w.GetPut().Key)) {
				t.Errorf("%s has no attachment", w.GetPut().Key)
			}
		}
	})
}

// TestRevokeOnSlowShard: the shard of an attached key needs 3 s to delete it. Revoke waits for that, and the shard gets a
// single request.
func TestRevokeOnSlowShard(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		key, lease := s.KeyOnShard(2, 0), s.grant(time.Minute)
		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(key)); err != nil {
			t.Fatal(err)
		}

		serve := s.Shard(2).Serve
		var requests atomic.Int32
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			requests.Add(1)
			select {
			case <-time.After(3 * time.Second):
				return serve(ctx, req)
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if _, err := s.lessors[1].Revoke(ctx, leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease); err != nil {
			t.Error(err)
		}
		if n := requests.Load(); n != 1 {
			t.Errorf("the shard got %d requests", n)
		}
	})
}

// TestRevokeAfterOutage: a lease ends while the shard of its key is unavailable for a minute. When that shard is back,
// the keys of other leases are deleted there without a long delay.
func TestRevokeAfterOutage(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		first, second := s.grant(time.Hour), s.grant(time.Hour)
		for _, lease := range []uint64{first, second} {
			if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(s.KeyOnShard(2, 0))); err != nil {
				t.Fatal(err)
			}
		}

		serve, back := s.Shard(2).Serve, time.Now().Add(time.Minute)
		s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			time.Sleep(time.Until(back))
			return serve(ctx, req)
		}

		for _, lease := range []uint64{first, second} {
			if _, err := s.lessors[1].Revoke(t.Context(), leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease); err != nil {
				t.Fatal(err)
			}
		}
		if late := time.Since(back); late > 2*time.Second {
			t.Errorf("the leases are revoked %v after the outage", late)
		}
	})
}

// stalledReplica commits nothing before a given time.
type stalledReplica struct {
	Replica
	until time.Time
}

func (r stalledReplica) Propose(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	time.Sleep(time.Until(r.until))
	return r.Replica.Propose(ctx, g, above)
}

// TestExpiryAfterStall: the entry that ends one lease takes a minute. Another lease expires meanwhile, and ends soon
// afterwards.
func TestExpiryAfterStall(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(1).Depose()
		s.lessors[1].replica = stalledReplica{s.Shard(1), time.Now().Add(time.Minute)}
		s.Shard(1).Elect()
		s.grant(time.Second)
		s.grant(30 * time.Second)
		time.Sleep(time.Minute + 2*time.Second)
		if n := s.Shard(1).Leases().Len(); n != 0 {
			t.Errorf("%d leases are left after the stall", n)
		}
	})
}

// TestOwnerOnAnotherShard: a shard finds the owner of a lease of another shard. It queries that shard, unless it has an
// attachment itself.
func TestOwnerOnAnotherShard(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		key := s.KeyOnShard(2, 0)
		lease := s.mustExecute(1, leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Grant{
			Grant: &logpb.LeaseGrant{Slot: uint32(slot.Of(s.KeyOnShard(1, 0))), TtlMs: 60_000, Owner: 42},
		}}).Commands[0]).Lease
		expect := func(lease, want uint64, wantKnown bool) {
			t.Helper()
			for shard, k := range s.lessors {
				if owner, known, err := k.Owner(t.Context(), lease); owner != want || known != wantKnown || err != nil {
					t.Errorf("shard %d: lease %d is owned by %d: %t, %v, want %d", shard, lease, owner, known, err, want)
				}
			}
		}

		expect(lease, 42, true)
		expect(s.grant(time.Minute), 0, true)
		expect(lease+7, 0, false)

		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(key)); err != nil {
			t.Fatal(err)
		}
		s.Shard(1).Depose() // shard 1 can no longer respond
		defer s.Shard(1).Elect()
		if owner, known, err := s.lessors[2].Owner(t.Context(), lease); owner != 42 || !known || err != nil {
			t.Errorf("with an attachment, the owner is %d: %t, %v", owner, known, err)
		}
	})
}

// deposedAfterProposal is a replica that loses its leadership as soon as a command is applied.
type deposedAfterProposal struct{ *noraft.Shard }

func (r deposedAfterProposal) Propose(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	defer r.Depose()
	return r.Shard.Propose(ctx, g, above)
}

// TestRevokeOnDeposedLeader: Revoke fails immediately if leadership is lost just before it waits for the deletions.
func TestRevokeOnDeposedLeader(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		lease := s.grant(time.Minute)
		if err := s.lessors[2].EnsureAttachment(t.Context(), lease, slot.Of(s.KeyOnShard(2, 0))); err != nil {
			t.Fatal(err)
		}
		s.Shard(2).Depose() // the attachment cannot be deleted

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		lessor := New(1, deposedAfterProposal{s.Shard(1)}, slog.New(slog.DiscardHandler), 0 /* shrinkLimits */)
		_, err := lessor.Revoke(ctx, leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease)
		if err == nil || ctx.Err() != nil {
			t.Errorf("got %v, want an error before the deadline", err)
		}
	})
}
