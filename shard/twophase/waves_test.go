package twophase

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// fleet is four shards whose requests take a millisecond. Shard 1 is the first candidate for the sequencer.
type fleet struct {
	*shards
	t       *testing.T
	lastSeq atomic.Uint64
	// intercept may delay a request to a shard, fail it, or change the reply.
	intercept atomic.Pointer[interceptor]
	waves     atomic.Int64 // requests to sequencers, without probes
	rounds    atomic.Int64
}

type (
	serveFunc   func() (*peerpb.ShardReply, error)
	interceptor func(ctx context.Context, shard uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error)
)

func withFleet(t *testing.T, test func(t *testing.T, f *fleet)) {
	withShardCount(t, 4, func(t *testing.T, s *shards) {
		f := &fleet{shards: s, t: t}
		for id, txns := range s.coordinators {
			s.Shard(id).Serve = func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
				time.Sleep(time.Millisecond)
				if req.GetRound() != nil {
					f.rounds.Add(1)
				} else if wave := req.GetWave(); wave != nil && !wave.Probe {
					f.waves.Add(1)
				}

				serve := func() (*peerpb.ShardReply, error) { return txns.Serve(ctx, req) }
				if intercept := f.intercept.Load(); intercept != nil {
					return (*intercept)(ctx, id, req, serve)
				}
				return serve()
			}
		}
		test(t, f)
	})
}

func (f *fleet) setIntercept(i interceptor) { f.intercept.Store(&i) }

// delayShard makes all requests to a shard take longer.
func (f *fleet) delayShard(slow uint32, delay time.Duration) {
	f.setIntercept(func(ctx context.Context, shard uint32, _ *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
		if shard == slow {
			select {
			case <-time.After(delay):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		return serve()
	})
}

// newTxn returns a transaction that puts its sequence number into key i of some shards. The first one is its anchor.
func (f *fleet) newTxn(i int, shards ...uint32) *Txn {
	seq := f.lastSeq.Add(1)
	parts := make(map[uint32]*logpb.Txn)
	for _, id := range shards {
		put := &logpb.Put{Key: f.KeyOnShard(id, i), Value: fmt.Append(nil, seq)}
		parts[id] = &logpb.Txn{Then: []*logpb.Write{{Op: &logpb.Write_Put{Put: put}}}}
	}
	slotID := slot.Of(f.KeyOnShard(shards[0], i))
	parts[shards[0]].Slot = new(uint32(slotID))
	return &Txn{Group: &logpb.Group{ClientId: 1, FirstRev: f.Shard(1).Clock().Now()}, Seq: seq, Slot: slotID, Parts: parts}
}

func (f *fleet) execute(txn *Txn) Result {
	ctx, cancel := context.WithTimeout(f.t.Context(), 10*time.Second)
	defer cancel()
	anchor := f.coordinators[f.Owner(uint32(txn.Slot))]
	return anchor.ExecuteBatch(ctx, anchor.BatchKeyOf(txn.Parts, true /* mayBeOrdered */), []*Txn{txn})[0]
}

// load runs clients in a closed loop for d, and returns the sorted latencies. next returns a client's next transaction.
func (f *fleet) load(clients int, d time.Duration, next func(client int) *Txn) (took []time.Duration) {
	var mu sync.Mutex
	var running sync.WaitGroup
	end := time.Now().Add(d)
	for client := range clients {
		running.Go(func() {
			for began := time.Now(); began.Before(end); began = time.Now() {
				expectCode(f.t, f.execute(next(client)), fsm.OK)
				mu.Lock()
				took = append(took, time.Since(began))
				mu.Unlock()
			}
		})
	}
	running.Wait()
	slices.Sort(took)
	return took
}

// twoOf returns a load on two of the shards in which no transactions conflict.
func (f *fleet) twoOf(shards ...uint32) func(int) *Txn {
	return func(int) *Txn {
		order := rand.Perm(len(shards))
		return f.newTxn(int(f.lastSeq.Add(1)), shards[order[0]], shards[order[1]])
	}
}

// hotKeys is a load in which all transactions write key 0 of two of the shards.
func (f *fleet) hotKeys(shards ...uint32) func(int) *Txn {
	return func(int) *Txn {
		order := rand.Perm(len(shards))
		return f.newTxn(0, shards[order[0]], shards[order[1]])
	}
}

// expectClean waits for the cleanup, and fails if anything is left of a transaction.
func (f *fleet) expectClean() {
	f.t.Helper()
	time.Sleep(15 * time.Second)
	for id, txns := range f.coordinators {
		term, _ := f.Shard(id).AwaitLeadership(f.t.Context())
		latches, _ := f.Shard(id).Latches(term).Len()
		if left, err := txns.List(f.t.Context()); len(left)+latches != 0 || err != nil {
			f.t.Errorf("shard %d has %d latches and the transactions %v (%v), want none", id, latches, left, err)
		}
	}
}

// Busy anchors share one round for each participant. Below the feature level, and at a low load, they send their own.
func TestWavesMergeRounds(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		all := f.twoOf(1, 2, 3, 4)
		f.load(4, 50*time.Millisecond, all)
		if n := f.waves.Load(); n != 0 {
			t.Errorf("got %d waves at a low load, want none", n)
		}

		for id := range f.coordinators {
			f.replica(id).beforeWaves.Store(true)
		}
		f.load(64, 20*time.Millisecond, all)
		f.load(8, 20*time.Millisecond, f.hotKeys(1, 2, 3, 4))
		if n := f.waves.Load(); n != 0 {
			t.Errorf("got %d waves at an older feature level, want none", n)
		}

		for id := range f.coordinators {
			f.replica(id).beforeWaves.Store(false)
		}
		f.load(64, 10*time.Millisecond, all)
		f.rounds.Store(0)
		txns := len(f.load(64, 50*time.Millisecond, all))
		if got := int(f.rounds.Load()); got > txns/4 {
			t.Errorf("got %d rounds for %d transactions, want at most a quarter as many", got, txns)
		}
		f.expectClean()
	})
}

// Each transaction in a wave gets the result of its own compare.
func TestWaveRepliesMatch(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		var running sync.WaitGroup
		next := f.twoOf(1, 2, 3, 4)
		for client := range 64 {
			running.Go(func() {
				for range 10 {
					txn, want := next(client), fsm.OK
					if rand.N(2) == 0 {
						want = fsm.ElseExecuted
						for _, part := range txn.Parts {
							if part.Slot == nil { // not the anchor's
								part.Compares = []*logpb.Compare{{Key: part.Then[0].GetPut().Key, Target: &logpb.Compare_Version{Version: 7}}}
							}
						}
					}
					expectCode(t, f.execute(txn), want)
				}
			})
		}
		running.Wait()
		if f.waves.Load() == 0 {
			t.Error("the load uses no waves")
		}
	})
}

// A shard that is slow or down delays the transactions of other shards only briefly, even if it is their sequencer.
func TestOtherShardIsSlow(t *testing.T) {
	for _, slow := range []uint32{1, 4} {
		for _, delay := range []time.Duration{8 * time.Millisecond, 40 * time.Millisecond, time.Second} {
			t.Run(fmt.Sprintf("shard %d takes %v", slow, delay), func(t *testing.T) {
				withFleet(t, func(t *testing.T, f *fleet) {
					others := slices.DeleteFunc([]uint32{1, 2, 3, 4}, func(id uint32) bool { return id == slow })
					f.load(32, 20*time.Millisecond, f.twoOf(others...)) // finds the sequencer
					usual := f.load(32, 30*time.Millisecond, f.twoOf(others...))
					if f.waves.Load() == 0 {
						t.Fatal("the load uses no waves")
					}

					f.delayShard(slow, delay)
					var affected sync.WaitGroup
					affected.Go(func() {
						f.load(8, 400*time.Millisecond, func(int) *Txn { return f.newTxn(int(f.lastSeq.Add(1)), others[0], slow) })
					})
					took := f.load(32, 400*time.Millisecond, f.twoOf(others...))
					affected.Wait()

					if got, want := took[len(took)/2], usual[len(usual)/2]+2*time.Millisecond; got > want {
						t.Errorf("got a median of %v, want at most %v", got, want)
					}
					if got, want := took[len(took)-1], waveTimeout+10*time.Millisecond; got > want {
						t.Errorf("the slowest transaction took %v, want at most %v", got, want)
					}
					f.expectClean()
				})
			})
		}
	}
}

// Blind writes to the same keys share waves, and each shard applies them in the order of their revisions.
func TestOrderedWritesShareWaves(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		f.load(16, 100*time.Millisecond, f.hotKeys(1, 2, 3, 4))
		took := f.load(16, 100*time.Millisecond, f.hotKeys(1, 2, 3, 4))
		if got, want := took[len(took)-1], 10*time.Millisecond; got > want {
			t.Errorf("the slowest transaction took %v, want at most %v", got, want)
		}
		f.expectClean()
	})
}

// An ordered attempt commits only at a revision from the sequencer that it was prepared for, and only if that sequencer has seen
// all its parts prepared.
func TestOrderedRevisionIsFromItsWave(t *testing.T) {
	for name, spoil := range map[string]func(*peerpb.WaveReply){
		"other sequencer": func(reply *peerpb.WaveReply) { reply.Order++ },
		"late part":       func(reply *peerpb.WaveReply) { reply.Answered[0] = false },
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, func(t *testing.T, f *fleet) {
				f.load(4, 20*time.Millisecond, f.hotKeys(2, 3))
				time.Sleep(50 * time.Millisecond)

				var spoiled atomic.Uint64
				f.setIntercept(func(_ context.Context, _ uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
					reply, err := serve()
					if req.GetWave().GetRevisions() > 0 && spoiled.CompareAndSwap(0, reply.GetWave().FirstRevision) {
						spoil(reply.GetWave())
					}
					return reply, err
				})

				res := f.execute(f.newTxn(0, 2, 3))
				expectCode(t, res, fsm.OK)
				if rev := spoiled.Load(); rev == 0 || res.Outcome.Revision <= rev {
					t.Errorf("got revision %d, want one above the unusable %d", res.Outcome.Revision, rev)
				}
				f.expectClean()
			})
		})
	}
}

// A participant is not slow just because another one finds its keys latched, and so responds without a log entry.
func TestBlockedRoundSetsNoPace(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		time.Sleep(time.Millisecond)
		f.setIntercept(func(_ context.Context, shard uint32, _ *peerpb.ShardRequest, _ serveFunc) (*peerpb.ShardReply, error) {
			prepare := &peerpb.PrepareReply{Code: uint32(fsm.Blocked)}
			if shard == 3 {
				time.Sleep(5 * time.Millisecond)
				prepare = &peerpb.PrepareReply{Code: uint32(fsm.OK), Revision: 1}
			}
			round := &peerpb.RoundReply{Prepares: []*peerpb.PrepareReply{prepare}}
			return &peerpb.ShardReply{Result: &peerpb.ShardReply_Round{Round: round}}, nil
		})

		round := &peerpb.RoundRequest{PrepareLatches: []uint64{0}}
		req := &peerpb.WaveRequest{Anchor: 4, Participants: []uint32{2, 3}, Rounds: []*peerpb.RoundRequest{round, round}}
		for wave := range 2 * maxSlowRounds {
			reply, err := f.coordinators[1].serveWave(t.Context(), req)
			if err != nil || slices.Contains(reply.Answered, false) {
				t.Fatalf("wave %d has left out a participant: got %v, %v", wave, reply.GetAnswered(), err)
			}
		}
	})
}

// A sequencer's revisions rise, also for transactions on shards whose revisions are lower.
func TestSequencerRevisionsRise(t *testing.T) {
	s := new(sequencer)
	var last uint64
	for _, maxPrepareRevision := range []uint64{100, 10, 101, 200} {
		calls := []*waveCall{
			{req: &peerpb.WaveRequest{Revisions: 2}, reply: new(peerpb.WaveReply)},
			{req: &peerpb.WaveRequest{Revisions: 1}, reply: new(peerpb.WaveReply)},
		}
		s.assignRevisions(calls, maxPrepareRevision)
		for _, call := range calls {
			if got, floor := call.reply.FirstRevision, max(last, maxPrepareRevision); got <= floor {
				t.Errorf("got revision %d, want one above %d", got, floor)
			}
			last = call.reply.FirstRevision + uint64(call.req.Revisions) - 1
		}
	}
}

// A malformed wave is rejected.
func TestMalformedWave(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		time.Sleep(time.Millisecond)
		for _, req := range []*peerpb.WaveRequest{{Participants: []uint32{2}}, {Participants: []uint32{2}, Rounds: []*peerpb.RoundRequest{nil}}} {
			if _, err := f.coordinators[1].serveWave(t.Context(), req); !errors.Is(err, errMalformedWave) {
				t.Errorf("wave %v returned %v, want %v", req, err, errMalformedWave)
			}
		}
	})
}

// Conflicting blind transactions are atomic and executed once, despite elections, lost replies and late duplicates.
func TestRandomWaves(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withFleet(t, func(t *testing.T, f *fleet) {
				var mu sync.Mutex
				rng := rand.New(rand.NewPCG(seed, 0))
				random := func(n int) int {
					mu.Lock()
					defer mu.Unlock()
					return rng.IntN(n)
				}
				pause := func(maxMs int) { time.Sleep(time.Duration(random(maxMs)) * time.Millisecond) }

				f.setIntercept(func(_ context.Context, shard uint32, req *peerpb.ShardRequest, serve serveFunc) (*peerpb.ShardReply, error) {
					if random(10) == 0 {
						go func() {
							pause(100)
							_, _ = f.coordinators[shard].Serve(t.Context(), req)
						}()
					}
					pause(3)
					reply, err := serve()
					if random(30) == 0 {
						return nil, errors.New("reply was lost")
					}
					return reply, err
				})

				var running sync.WaitGroup
				running.Go(func() {
					for range 4 {
						pause(100)
						f.Shard(uint32(1 + random(4))).Elect()
					}
				})

				var written sync.Map // by transaction: its revision
				for range 12 {
					running.Go(func() {
						for range 12 {
							first := uint32(random(4))
							txn := f.newTxn(random(2), 1+first, 1+(first+1+uint32(random(3)))%4)
							res := f.execute(txn)
							for try := 0; try < 100 && (res.Err != nil || random(10) == 0); try++ {
								pause(20)
								res = f.execute(txn)
							}
							expectCode(t, res, fsm.OK)
							if res.Err != nil {
								return
							}
							written.Store(txn, res.Outcome.Revision)
						}
					})
				}
				running.Wait()
				f.expectClean()
				f.expectWritten(&written)
				if f.waves.Load() == 0 {
					t.Error("the load uses no waves")
				}
			})
		})
	}
}

// expectWritten checks that each key has exactly the versions of the transactions, at their revisions.
func (f *fleet) expectWritten(revisionByTxn *sync.Map) {
	f.t.Helper()
	type shardKey struct {
		shard uint32
		key   string
	}
	counts := make(map[shardKey]uint64)
	for txn, rev := range revisionByTxn.Range {
		for id, part := range txn.(*Txn).Parts {
			put := part.Then[0].GetPut()
			counts[shardKey{id, string(put.Key)}]++
			v, _, err := f.Shard(id).Store().Get(f.t.Context(), put.Key, rev.(uint64))
			if err != nil || v.ModRevision != rev || string(v.Value) != string(put.Value) {
				f.t.Errorf("got %+v (%v), want the value %s at revision %d", v, err, put.Value, rev)
			}
		}
	}

	for k, want := range counts {
		if v, _, _ := f.Shard(k.shard).Store().Get(f.t.Context(), []byte(k.key), 0); v.Version != want {
			f.t.Errorf("key %s was written %d times, want %d", k.key, v.Version, want)
		}
	}
}
