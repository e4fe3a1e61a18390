package twophase

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// Conflicting batches are atomic and executed once, despite elections, aborted slot moves, lost replies and late duplicates.
func TestRandomBatches(t *testing.T) {
	const keys, clients, batchSize = 4, 8, 3
	for seed := range uint64(60) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withShards(t, func(t *testing.T, s *shards) {
				var mu sync.Mutex
				rng := rand.New(rand.NewPCG(seed, 0))
				random := func(n int) int {
					mu.Lock()
					defer mu.Unlock()
					return rng.IntN(n)
				}
				pause := func(maxMs int) { time.Sleep(time.Duration(random(maxMs)) * time.Millisecond) }

				s.Shard(2).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
					if random(4) == 0 {
						go func() {
							pause(400)
							_, _ = s.coordinators[2].Serve(t.Context(), req)
						}()
					}
					pause(20)
					reply, err := s.coordinators[2].Serve(ctx, req)
					pause(20)
					if random(8) == 0 {
						return nil, errors.New("reply was lost")
					}
					return reply, err
				}

				var wg sync.WaitGroup
				wg.Go(func() {
					for range 4 {
						pause(300)
						s.Shard(uint32(1 + random(2))).Elect()
					}
				})
				wg.Go(func() {
					pause(300)
					ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
					defer cancel()
					_, _ = s.coordinators[1].Execute(ctx, s.handOver(func() error { return errors.New("copy failed") }))
				})

				var writes [keys]int
				for client := range clients {
					var pending []*Txn
					for i := range batchSize {
						key := random(keys)
						writes[key]++
						txn := s.txnOn(key)
						txn.Seq = uint64(1 + client*batchSize + i)
						for _, part := range txn.Parts {
							part.Then[0].GetPut().Value = fmt.Append(nil, txn.Seq)
						}
						pending = append(pending, txn)
					}
					wg.Go(func() {
						for try := 0; try < 100 && len(pending) > 0; try++ {
							pause(200)
							var failed []*Txn
							for i, res := range s.executeBatch(t, pending...) {
								if res.Err != nil || res.Outcome.Code != fsm.OK || random(5) == 0 {
									failed = append(failed, pending[i])
								}
							}
							pending = failed
						}
						if len(pending) > 0 {
							t.Errorf("%d transactions never committed", len(pending))
						}
					})
				}
				wg.Wait()
				time.Sleep(15 * time.Second)

				for key, want := range writes {
					a, _, _ := s.Shard(1).Store().Get(t.Context(), s.KeyOnShard(1, key), 0)
					b, _, _ := s.Shard(2).Store().Get(t.Context(), s.KeyOnShard(2, key), 0)
					if int(a.Version) != want || int(b.Version) != want || a.ModRevision != b.ModRevision || string(a.Value) != string(b.Value) {
						t.Errorf("key %d is %+v and %+v, want the same %d writes", key, a, b, want)
					}
				}
				for id := range s.coordinators {
					term, _ := s.Shard(id).AwaitLeadership(t.Context())
					latches, _ := s.Shard(id).Latches(term).Len()
					if intents := len(s.Shard(id).Intents().All()); latches+intents != 0 {
						t.Errorf("shard %d has %d latches and %d intents, want none", id, latches, intents)
					}
				}
			})
		})
	}
}
