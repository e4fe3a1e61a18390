package twophase

import (
	"context"
	"fmt"
	"sync"
	"testing"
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
