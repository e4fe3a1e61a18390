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
)

// TestLeaseNotFoundIsFinalAfterMove: a put that the lease's own shard has rejected stays rejected when the lease moves away.
func TestLeaseNotFoundIsFinalAfterMove(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		s.Shard(1).Serve = func(context.Context, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			return nil, errors.New("the cleaner is behind")
		}
		lease, key := s.grant(time.Minute), s.KeyOnShard(1, 1)
		s.put(1, key, lease)
		s.mustExecute(1, leaseCommand(fsm.LeaseRevoke{Lease: lease}.Op()).Commands[0])

		wantRejected := func(phase string) {
			if err := s.lessors[1].EnsureAttachment(t.Context(), lease, slot.Of(key)); err != nil {
				t.Fatal(err)
			}
			put := &logpb.Command{Seq: 1, Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Lease: lease}}}
			outcomes, err := s.Shard(1).Propose(t.Context(), &logpb.Group{ClientId: 7, FirstRev: 1, Commands: []*logpb.Command{put}}, 0)
			if err != nil {
				t.Fatal(err)
			}
			if got := outcomes[0].Code; got != fsm.LeaseNotFound {
				t.Errorf("%s the move: got %v, want LeaseNotFound", phase, got)
			}
		}

		wantRejected("before")
		s.StartMove(t, 1, 2, slot.OfLease(lease)).Finish()
		wantRejected("after")
	})
}
