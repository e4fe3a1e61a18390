package leases

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// attemptPut makes one attempt at a client's put on shard 2. All attempts have the same identity.
func (s *shards) attemptPut(lease uint64) fsm.Code {
	key := s.KeyOnShard(2, 0)
	if err := s.lessors[2].EnsureAttachment(s.t.Context(), lease, slot.Of(key)); err != nil {
		s.t.Error(err)
		return fsm.Invalid
	}

	put := &logpb.Command{Seq: 1, Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Lease: lease}}}
	outcomes, err := s.Shard(2).Propose(s.t.Context(), &logpb.Group{ClientId: 7, FirstRev: 1, Commands: []*logpb.Command{put}}, 0)
	if err != nil {
		s.t.Error(err)
		return fsm.Invalid
	}
	return outcomes[0].Code
}

// delayReplies delays the next replies of shard 1 by one duration each.
func (s *shards) delayReplies(delays ...time.Duration) {
	serve := s.Shard(1).Serve
	var count atomic.Int64
	s.Shard(1).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
		if n := int(count.Add(1)); n <= len(delays) {
			defer time.Sleep(delays[n-1])
		}
		return serve(ctx, req)
	}
}

// slowAttachments proposes each attachment after a second.
type slowAttachments struct{ Replica }

func (r slowAttachments) ProposeToCompletion(ctx context.Context, g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	time.Sleep(time.Second)
	return r.Replica.ProposeToCompletion(ctx, g, above)
}

// TestLeaseNotFoundIsFinal: if a lease is revoked while an attempt is attaching to it, the attempt and its retry have the
// same outcome. Otherwise a put would execute after the client was told that it had failed (invariant 7).
func TestLeaseNotFoundIsFinal(t *testing.T) {
	for name, delayFirstAttempt := range map[string]func(*shards){
		"slow reply": func(s *shards) { s.delayReplies(time.Second) },
		"slow proposal": func(s *shards) {
			s.Shard(2).Depose()
			s.lessors[2].replica = slowAttachments{s.Shard(2)}
			s.Shard(2).Elect()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				s.Shard(2).Serve = func(context.Context, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
					return nil, errors.New("the request to delete the keys is lost")
				}
				delayFirstAttempt(s)
				lease := s.grant(time.Minute)

				first := make(chan fsm.Code, 1)
				go func() { first <- s.attemptPut(lease) }()
				synctest.Wait()
				s.mustExecute(1, leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()).Commands[0])

				want := s.attemptPut(lease)
				if got := <-first; got != want {
					t.Errorf("got %v for the first attempt, want %v as for its retry", got, want)
				}
			})
		})
	}
}

// TestEarlyAttachmentDoesNotRejectLiveLease: a request that names a lease before it is granted does not make a later put fail.
func TestEarlyAttachmentDoesNotRejectLiveLease(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.delayReplies(time.Second, 2*time.Second)
		next := s.grant(time.Minute) + 1
		go s.attemptPut(next)
		synctest.Wait()

		if got := s.grant(time.Minute); got != next {
			t.Errorf("got lease %d, want %d", got, next)
		}
		if got := s.attemptPut(next); got != fsm.OK {
			t.Errorf("got %v, want OK", got)
		}
	})
}
