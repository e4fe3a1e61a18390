package twophase

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// Slow shards do not keep delaying the transactions of other shards, even if they are most of a wave's participants.
func TestMostShardsAreSlow(t *testing.T) {
	for _, shardCount := range []int{4, 5} {
		t.Run(fmt.Sprint(shardCount, " shards"), func(t *testing.T) {
			withShardCount(t, shardCount, func(t *testing.T, s *shards) {
				f := &fleet{shards: s, t: t}
				var slow []uint32
				for id := uint32(1); id <= uint32(shardCount); id++ {
					delay := time.Millisecond
					if id > 2 {
						slow = append(slow, id)
						delay = 40 * time.Millisecond
					}
					s.Shard(id).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
						time.Sleep(delay)
						return s.coordinators[id].Serve(ctx, req)
					}
				}
				usual := f.load(24, 30*time.Millisecond, f.twoOf(1, 2))

				var affected sync.WaitGroup
				affected.Go(func() { f.load(48, 1500*time.Millisecond, f.twoOf(slow...)) })
				f.load(24, time.Second, f.twoOf(1, 2))
				took := f.load(24, 500*time.Millisecond, f.twoOf(1, 2))
				affected.Wait()

				t.Logf("%d transactions in 500 ms, and %d in 30 ms before", len(took), len(usual))
				if got, want := took[len(took)/2], usual[len(usual)/2]+2*time.Millisecond; got > want {
					t.Errorf("got a median of %v after a second, want at most %v", got, want)
				}
			})
		})
	}
}

// Waves leave out participants whose logs are slow, whether they are a minority or a majority. Unlike in TestMostShardsAreSlow, the
// time is not spent in transit, so only the comparison with other participants reveals them.
func TestSlowLogsAreLeftOut(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name    string
		logTime map[uint32]time.Duration
		want    []bool
	}{
		{name: "minority", logTime: map[uint32]time.Duration{3: ms / 4, 4: 5 * ms}, want: []bool{true, true, false}},
		{name: "majority", logTime: map[uint32]time.Duration{3: 12 * ms, 4: 13 * ms}, want: []bool{true, false, false}},
	} {
		withFleet(t, func(t *testing.T, f *fleet) {
			synctest.Wait()
			f.setIntercept(func(_ context.Context, shard uint32, _ *peerpb.ShardRequest, _ serveFunc) (*peerpb.ShardReply, error) {
				time.Sleep(tc.logTime[shard])
				round := &peerpb.RoundReply{Prepares: []*peerpb.PrepareReply{{Revision: 1}}, ServedNs: int64(tc.logTime[shard])}
				return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: round}}, nil
			})

			round := &peerpb.RoundRequest{PrepareLatches: []uint64{0}}
			req := &peerpb.WaveRequest{Anchor: 1, Participants: []uint32{2, 3, 4}, Rounds: []*peerpb.RoundRequest{round, round, round}}
			var got []bool
			for range maxSlowRounds + 1 {
				reply, err := f.coordinators[1].serveWave(t.Context(), req)
				if err != nil {
					t.Fatal(err)
				}
				got = reply.Answered
			}
			if !slices.Equal(got, tc.want) {
				t.Errorf("participants in the last wave with a slow %s: got %v, want %v", tc.name, got, tc.want)
			}
		})
	}
}
