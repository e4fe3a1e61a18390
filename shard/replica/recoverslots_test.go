package replica

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/meta"
)

// TestAssignSlots: after a recovery, each slot goes to the shard that owns it, or else to the one with its newest data.
func TestAssignSlots(t *testing.T) {
	const s = 7
	mapped := new([slot.Count]uint32)
	mapped[s] = 9
	owns := func(shard uint32, layout uint64, recovering bool) slotOwnership {
		return slotOwnership{shard: shard, layoutRevision: layout, recovering: recovering, slots: *slot.SetOf(s)}
	}
	left := func(shard uint32, upTo uint64) slotOwnership {
		return slotOwnership{shard: shard, departedSlots: []departedSlots{{slot.SetOf(s, s+1), upTo}}}
	}

	for name, c := range map[string]struct {
		ownerships []slotOwnership
		want       uint32
	}{
		"all shards are closed for a restore":      {[]slotOwnership{{shard: 1, importing: true}, {shard: 9}}, 0},
		"the old owner has purged all its slots":   {[]slotOwnership{{shard: 1}, {shard: 9}}, 9},
		"all data is lost":                         {[]slotOwnership{{shard: 1}, {shard: 9, recovering: true}}, 9},
		"the old owner has all data":               {[]slotOwnership{left(1, 5), {shard: 2}}, 1},
		"two have data":                            {[]slotOwnership{left(1, 5), left(2, 7), left(3, 6)}, 2},
		"one has the slot, another old data":       {[]slotOwnership{left(1, 5), owns(2, 4, false)}, 2},
		"one has missed that the slot has left":    {[]slotOwnership{owns(1, 9, true), owns(2, 4, false), owns(3, 9, true)}, 2},
		"two have lost their majority":             {[]slotOwnership{owns(1, 4, true), owns(2, 5, true), owns(3, 3, true), left(4, 99)}, 2},
		"one has begun to copy, the other has all": {[]slotOwnership{left(3, 4), left(1, 5)}, 1},
	} {
		if got := assignSlots(c.ownerships, mapped)[s]; got != c.want {
			t.Errorf("%s: shard %d gets the slot, want %d", name, got, c.want)
		}
	}
}

// distantShards responds for all shards after a delay, except for one that is unreachable.
type distantShards struct {
	testHost
	unreachable uint32
}

func (h distantShards) CallLeader(ctx context.Context, shard uint32, _ *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	if shard == h.unreachable {
		<-ctx.Done()
		return nil, fmt.Errorf("ask the leader of shard %d: %w", shard, ctx.Err())
	}
	time.Sleep(100 * time.Millisecond)
	return &peerpb.ShardReply{Result: &peerpb.ShardReply_Slots{Slots: &peerpb.SlotsReply{Slots: new(slot.Set)[:]}}}, nil
}

// TestQueryManyShardsForSlots: distant shards are queried concurrently. The error names an unreachable one.
func TestQueryManyShardsForSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := meta.NewMap(meta.BootstrapPlan{Members: []string{"n1"}, Shards: 40, Replicas: 1}.ClusterMap(nil))
		r := &Replica{cfg: Config{ClusterMap: meta.NewLatestMap(m), Host: distantShards{}}}
		began := time.Now()
		if ownerships, err := r.consistentOwnerships(t.Context()); err != nil || len(ownerships) != 40 {
			t.Errorf("%d shards have responded: %v", len(ownerships), err)
		}
		if elapsed := time.Since(began); elapsed != 200*time.Millisecond {
			t.Errorf("both polls took %v", elapsed)
		}

		r.cfg.Host = distantShards{unreachable: 2}
		if _, err := r.consistentOwnerships(t.Context()); err == nil || !strings.Contains(err.Error(), "shard 2:") {
			t.Errorf("shard 2 is unreachable: %v", err)
		}
	})
}
