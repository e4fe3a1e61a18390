package leases

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/consensus"
)

// slowReplica applies each proposal after a second, and returns its outcome after another one.
type slowReplica struct{ Replica }

func (r slowReplica) Propose(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	time.Sleep(time.Second)
	defer time.Sleep(time.Second)
	return r.Replica.Propose(ctx, g, above)
}

// slowDownLessor gives the lessor of shard 1 a slowReplica.
func (s *shards) slowDownLessor() {
	s.Shard(1).Depose()
	s.lessors[1].replica = slowReplica{s.Shard(1)}
	s.Shard(1).Elect()
}

// TestRenewalBeforeExpiryCommits: a lease is reported as gone only once its expiry is committed, because the next leader
// may not have the entry.
func TestRenewalBeforeExpiryCommits(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.slowDownLessor()
		lease := s.grant(time.Second)

		time.Sleep(1500 * time.Millisecond)
		if ttl, _ := s.renew(lease); ttl != Unconfirmed {
			t.Errorf("before the commit: got TTL %v, want Unconfirmed", ttl)
		}

		time.Sleep(time.Second)
		if ttl, _ := s.renew(lease); ttl != 0 {
			t.Errorf("after the commit: got TTL %v, want 0", ttl)
		}
	})
}

// TestDelayEndsAfterAbortedHandover: the delay of a lock ends even if a handover rejects the first attempt to end it, and is
// aborted before the lessor learns of that.
func TestDelayEndsAfterAbortedHandover(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.slowDownLessor()
		name := s.KeyOnShard(1, 0)
		s.mustExecute(1, &logpb.Command{Op: &logpb.Command_Lock{Lock: &logpb.LockOp{
			Name: name,
			Op:   &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 1000, DelayMs: 5000}},
		}}})

		// The delay lasts from 2 s to 7 s. Its end is applied at 8 s, and the outcome arrives at 9 s.
		time.Sleep(7500 * time.Millisecond)
		handover := s.StartMove(t, 1, 2, slot.Of(name))
		time.Sleep(time.Second)
		handover.Abort()

		time.Sleep(time.Minute)
		if s.Shard(1).Locks().Get(string(name), 0 /* after */, 1).Delayed {
			t.Error("got a delayed lock after a minute, want a free one")
		}
	})
}

// TestExecutedRevokeIsNotRejected: if a lease moves after its revocation, the error does not claim that nothing was executed.
func TestExecutedRevokeIsNotRejected(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(2).Serve = func(context.Context, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			return nil, errors.New("unreachable")
		}
		lease := s.grant(time.Minute)
		s.put(2, s.KeyOnShard(2, 0), lease)

		revoked := make(chan error, 1)
		go func() {
			_, err := s.lessors[1].Revoke(t.Context(), leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()), lease)
			revoked <- err
		}()
		time.Sleep(time.Second)
		s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish()

		if err := <-revoked; !errors.Is(err, consensus.ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrOutcomeUnknown", err)
		}
	})
}

// TestDelayEndsWhileLeasesExpire: a lock delay ends even if more leases expire during every batch of expirations.
func TestDelayEndsWhileLeasesExpire(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.slowDownLessor()
		name := s.KeyOnShard(1, 0)
		s.mustExecute(1, &logpb.Command{Op: &logpb.Command_Lock{Lock: &logpb.LockOp{
			Name: name,
			Op:   &logpb.LockOp_Acquire{Acquire: &logpb.LockAcquire{TtlMs: 1000, DelayMs: 5000}},
		}}})

		for range 60 {
			s.grant(time.Second)
			time.Sleep(time.Second)
		}
		if s.Shard(1).Locks().Get(string(name), 0 /* after */, 1).Delayed {
			t.Error("got a delayed lock after a minute, want a free one")
		}
	})
}
