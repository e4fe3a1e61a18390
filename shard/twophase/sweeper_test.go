package twophase

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestFloorUpdateKeepsHandover: slot 0 has one owner, even if an inquiry about an earlier transaction overtakes the
// Resolve of its handover.
func TestFloorUpdateKeepsHandover(t *testing.T) {
	withShards(t, func(t *testing.T, s *shards) {
		// Let the sweep start. It would treat an intent that it finds then as overdue, and inquire before the handover.
		synctest.Wait()

		from := s.Owner(0)
		to := 3 - from
		serve := s.Shard(to).Serve
		s.Shard(to).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
			if req.GetInquire() != nil {
				time.Sleep(500 * time.Millisecond)
			}
			return serve(ctx, req)
		}
		s.onStep = func(_ uint32, step string) {
			if step == StepSendDecision {
				time.Sleep(500 * time.Millisecond)
			}
		}

		earlier := s.txn()
		earlier.Parts[1].Slot, earlier.Slot = nil, slot.Of(s.KeyOnShard(to, 0))
		if out, err := s.coordinators[to].Execute(t.Context(), earlier); err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}
		time.Sleep(600 * time.Millisecond)

		moved := slot.SetOf(0)
		out, err := s.coordinators[to].Execute(t.Context(), &Txn{
			Group: new(logpb.Group),
			Slot:  0,
			Slots: moved,
			Parts: map[uint32]*logpb.Txn{1: {}, 2: {}},
			FinishCopy: func(ctx context.Context, above uint64) (*logpb.TakeSlots, error) {
				piece := &logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: &logpb.CopySlots{Move: 1, Piece: 1, Slots: moved[:], UpTo: above}}}
				_, err := s.Shard(to).Propose(ctx, &logpb.Group{Commands: []*logpb.Command{piece}}, above)
				return &logpb.TakeSlots{Move: 1, Pieces: 1}, err
			},
		})
		if err != nil || out.Code != fsm.OK {
			t.Fatal(out, err)
		}

		time.Sleep(10 * time.Second)
		a, _ := s.Shard(1).Slots()
		b, _ := s.Shard(2).Slots()
		if a.Has(0) == b.Has(0) {
			t.Errorf("slot 0 is owned by shard 1: %v, by shard 2: %v; want exactly one owner", a.Has(0), b.Has(0))
		}
	})
}
