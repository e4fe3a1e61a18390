package queues

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

// overtakenReplica lets a test write before each proposal.
type overtakenReplica struct {
	*noraft.Shard
	beforeProposal func(*logpb.Command)
}

func (r *overtakenReplica) ProposeInTurn(ctx context.Context, g *logpb.Group, _ uint64) (*fsm.Outcome, error) {
	r.beforeProposal(g.Commands[0])
	return r.Shard.ProposeInTurn(ctx, 0 /* term */, g, nil /* accesses */)
}

func (r *overtakenReplica) putMessage(t *testing.T, key []byte, payload string) {
	t.Helper()
	put := &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: queue.Encode(0, []byte(payload))}}}
	if _, err := r.Propose(t.Context(), &logpb.Group{Commands: []*logpb.Command{put}}, 0 /* above */); err != nil {
		t.Fatal(err)
	}
}

// TestDueMessageKeepsWaitingMessage: no message is lost if another one gets the position that the leader has chosen for a due
// message, as a canceled proposal that is still in flight can.
func TestDueMessageKeepsWaitingMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		replica := &overtakenReplica{}
		replica.Shard = noraft.New(t, 1, func(s *noraft.Shard, _ *fsm.Config) {
			s.Run = func(context.Context, uint64) {}
			s.LeaseClock = func(uint64) uint64 { return 1 }
		}).Shard(1)
		replica.Elect()
		defer replica.Depose()

		jobs := queue.PrefixOf("jobs")
		bucket := queue.DelayedUntil(time.Now().Add(-time.Second))
		replica.putMessage(t, []byte(jobs.Key(queue.Taken, bucket+"/"+queue.Position(0, 1, 1)+".0")), "due")

		collided := false
		replica.beforeProposal = func(c *logpb.Command) {
			for _, write := range c.GetTxn().GetThen() {
				if key := write.GetPut().GetKey(); !collided && bytes.HasPrefix(key, []byte(jobs.Key(queue.Waiting, ""))) {
					collided = true
					replica.putMessage(t, key, "waiting")
				}
			}
		}

		q := New(replica).Open(jobs)
		defer q.Close()
		for range 2 {
			take := &logpb.Take{Prefix: []byte(jobs), Count: 1, Timer: &logpb.KeyTTL{TtlMs: 60_000}}
			g := &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Take{Take: take}}}}
			if _, err := q.Take(t.Context(), g, false /* always */); err != nil {
				t.Fatal(err)
			}
		}
		if !collided {
			t.Fatal("the due message was not moved into the queue")
		}

		from, to := jobs.Range(queue.Taken)
		page, err := replica.Store().Range(t.Context(), store.RangeOptions{Start: []byte(from), End: []byte(to)})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, v := range page.Versions {
			got = append(got, string(v.Value))
		}
		slices.Sort(got)
		if want := []string{string(queue.Encode(1, []byte("due"))), string(queue.Encode(1, []byte("waiting")))}; !slices.Equal(got, want) {
			t.Errorf("got the taken messages %q, want %q", got, want)
		}
	})
}
