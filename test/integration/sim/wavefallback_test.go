package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

// These tests check that waves that cannot help delay a transaction by at most one short retry. Its keys are on the last two shards.

// compareToNoWaves measures a load at the feature level before waves and at theirs, and returns the numbers of transactions.
func compareToNoWaves(t *testing.T, cfg Config, clients int, measure func(t *testing.T, f *txnFleet, keys []string) []time.Duration) (without, with int) {
	var took [2][]time.Duration
	for i, featureLevel := range []uint32{level.TxnWaves - 1, level.TxnWaves} {
		cfg.BootstrapLevel = &featureLevel
		withTxnFleet(t, cfg, clients, func(t *testing.T, f *txnFleet) {
			f.setSyncDelays(2 * time.Millisecond)
			took[i] = measure(t, f, []string{f.keyOn(uint32(cfg.Shards-1), "hot"), f.keyOn(uint32(cfg.Shards), "hot")})
		})
	}

	got, want := slices.Max(took[1]), slices.Max(took[0])+250*time.Millisecond
	t.Logf("the slowest of %d transactions took %v, and without waves %v of %d", len(took[1]), got, slices.Max(took[0]), len(took[0]))
	if got > want {
		t.Errorf("the slowest transaction took %v, want at most %v", got, want)
	}
	return len(took[0]), len(took[1])
}

// putBlindly returns a load that writes two keys, with one or both of their shards as anchors.
func putBlindly(keys []string, anchors int) txnLoad {
	return func(f *txnFleet, cl *client.Client) error {
		first := slices.Index(f.clients, cl) % anchors
		return f.putAll(cl, false /* conditional */, keys[first], keys[1-first])
	}
}

// TestHotKeysFarFromSequencer: shard 1 cannot order the transactions, because its link to shard 3 is slow.
func TestHotKeysFarFromSequencer(t *testing.T) {
	for _, tc := range []struct{ clients, anchors int }{{24, 2}, {24, 1}, {4, 2}} {
		t.Run(fmt.Sprintf("%d clients on %d anchors", tc.clients, tc.anchors), func(t *testing.T) {
			without, with := compareToNoWaves(t, Config{Nodes: 9, Shards: 3}, tc.clients, func(t *testing.T, f *txnFleet, keys []string) []time.Duration {
				sequencer, participant := f.leaderOfShard(1), f.leaderOfShard(3)
				f.Net.SetLatency(sequencer, participant, 20*time.Millisecond)
				f.Net.SetLatency(participant, sequencer, 20*time.Millisecond)

				load := f.start(f.clients, 0, putBlindly(keys, tc.anchors))
				time.Sleep(time.Second)
				return load.measure(t, 2*time.Second)
			})
			if want := without * 3 / 4; with < want {
				t.Errorf("got %d transactions, want at least %d", with, want)
			}
		})
	}
}

// TestStutteringSequencer: the leaders of the other shards stall again and again, and respond quickly in between.
func TestStutteringSequencer(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name                       string
		shards, conditionalClients int
		stall, gap                 time.Duration
	}{
		{name: "one", shards: 3, stall: 140 * ms, gap: 20 * ms},
		{name: "two", shards: 4, stall: 140 * ms, gap: 20 * ms},
		{name: "too briefly to be given up", shards: 3, conditionalClients: 2, stall: 52 * ms, gap: 6 * ms},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cfg := Config{Nodes: 3 * tc.shards, Shards: tc.shards}
			without, with := compareToNoWaves(t, cfg, 8+tc.conditionalClients, func(t *testing.T, f *txnFleet, keys []string) []time.Duration {
				put := func(conditional bool) txnLoad {
					return func(f *txnFleet, cl *client.Client) error {
						first := rand.N(2)
						return f.putAll(cl, conditional, keys[first], keys[1-first])
					}
				}
				load := f.start(f.clients[:8], 0, put(false /* conditional */))
				f.start(f.clients[8:], 10 /* perSecond */, put(true /* conditional */))
				time.Sleep(300 * ms)

				for shard := 1; shard <= tc.shards-2; shard++ {
					leader := f.leaderOfShard(shard)
					f.running.Go(func() {
						for sleepFor(f.ctx, tc.gap) {
							f.Net.SetPaused(leader, true)
							time.Sleep(tc.stall)
							f.Net.SetPaused(leader, false)
						}
					})
				}
				return load.measure(t, 3*time.Second)
			})
			if with < without {
				t.Errorf("got %d transactions, want at least %d", with, without)
			}
		})
	}
}

// TestLateWave: a prepare is blocked on the direct path, and its copy from shard 1 arrives when the key is free again.
func TestLateWave(t *testing.T) {
	compareToNoWaves(t, Config{Nodes: 9, Shards: 3}, 22, func(t *testing.T, f *txnFleet, _ []string) (took []time.Duration) {
		f.setSyncDelays(5 * time.Millisecond)
		tags := []string{1: f.keyOn(1, "tag"), 2: f.keyOn(2, "tag"), 3: f.keyOn(3, "tag")}
		key := func(shard int, name any) string { return fmt.Sprintf("{%s}%v", tags[shard], name) }
		keepBusy := func(f *txnFleet, cl *client.Client) error {
			number := slices.Index(f.clients, cl)
			return f.putAll(cl, true /* conditional */, key(1+number%2, number), key(2-number%2, number))
		}
		f.start(f.clients[2:], 0, keepBusy)
		time.Sleep(200 * time.Millisecond)

		sequencer, participant := f.leaderOfShard(1), f.leaderOfShard(3)
		for trial := range 20 {
			noError(t, f.putAll(f.clients[0], true /* conditional */, key(2, "warm"), key(3, "warm")))
			f.Net.SetLatency(sequencer, participant, 45*time.Millisecond)

			hot := key(3, fmt.Sprint("hot", trial))
			rivalErr := make(chan error, 1)
			time.AfterFunc(time.Duration(18+trial)*time.Millisecond, func() {
				rivalErr <- f.putAll(f.clients[1], true /* conditional */, hot, key(2, "rival"))
			})
			began := time.Now()
			noError(t, f.putAll(f.clients[0], true /* conditional */, key(2, "own"), hot))
			took = append(took, time.Since(began))
			noError(t, <-rivalErr)

			f.Net.SetLatency(sequencer, participant, 250*time.Microsecond)
			time.Sleep(120 * time.Millisecond)
		}

		if swept := f.Metric(participant, "kvd_txn_settled_total", "aborted"); swept > 0 {
			t.Errorf("the sweep had to abort %v intents, want none", swept)
		}
		return took
	})
}

// TestAnchorsTimeOutTogether: shard 1 fails while two anchors are idle. A transaction of anchor 2 then needs a key from one that
// anchor 3 has sent later.
func TestAnchorsTimeOutTogether(t *testing.T) {
	compareToNoWaves(t, Config{Nodes: 9, Shards: 3}, 24, func(t *testing.T, f *txnFleet, _ []string) []time.Duration {
		key := func(shard uint32, name any) string { return fmt.Sprintf("{%s}%v", f.keyOn(shard, "tag"), name) }
		putOwnKeys := func(clients []*client.Client, anchor, participant uint32, callers *sync.WaitGroup) {
			for _, cl := range clients {
				number := slices.Index(f.clients, cl)
				callers.Go(func() { noError(t, f.putAll(cl, true /* conditional */, key(anchor, number), key(participant, number))) })
			}
		}
		makeAnchor3Busy := func() {
			var callers sync.WaitGroup
			defer callers.Wait()
			putOwnKeys(f.clients[2:8], 2, 3, &callers)
			callers.Wait() // their intents remain for a while
			putOwnKeys(f.clients[8:], 3, 2, &callers)
			time.Sleep(500 * time.Microsecond)
			noError(t, f.putAll(f.clients[1], true /* conditional */, key(3, "shared"), key(2, "rival")))
		}

		// Both anchors choose shard 1.
		sequencerNodes, all := f.replicasByShard()[1], f.clients
		f.clients = all[:3]
		contend(t, f, key(2, "hot1"), key(3, "hot2"))
		f.clients = all
		makeAnchor3Busy()
		time.Sleep(200 * time.Millisecond)
		for _, node := range sequencerNodes {
			f.Crash(node)
		}

		var later sync.WaitGroup
		defer later.Wait()
		later.Go(func() {
			time.Sleep(130 * time.Millisecond)
			makeAnchor3Busy()
		})
		began := time.Now()
		noError(t, f.putAll(f.clients[0], false /* conditional */, key(2, "own"), key(3, "shared")))
		return []time.Duration{time.Since(began)}
	})
}

// TestAnchorsDisagree: only one of two anchors is close enough to shard 1, so their ordered writes exclude each other.
func TestAnchorsDisagree(t *testing.T) {
	compareToNoWaves(t, Config{Nodes: 12, Shards: 4}, 8, func(t *testing.T, f *txnFleet, keys []string) []time.Duration {
		sequencer, anchor := f.leaderOfShard(1), f.leaderOfShard(4)
		f.Net.SetLatency(sequencer, anchor, 3*time.Millisecond)
		f.Net.SetLatency(anchor, sequencer, 3*time.Millisecond)
		return f.start(f.clients, 0, putBlindly(keys, 2)).measure(t, 2500*time.Millisecond)
	})
}

// TestQueueThatNeverDrains: conditional transactions keep refilling the queue that a blind one is waiting out.
func TestQueueThatNeverDrains(t *testing.T) {
	compareToNoWaves(t, Config{Nodes: 3, Shards: 3}, 81, func(t *testing.T, f *txnFleet, keys []string) []time.Duration {
		f.setSyncDelays(5 * time.Millisecond)
		for i, cl := range f.clients[1:] {
			pauses := rand.New(rand.NewPCG(uint64(i), 0)) // the same at both levels
			f.running.Go(func() {
				for sleepFor(f.ctx, time.Duration(600+pauses.IntN(600))*time.Millisecond) {
					_ = f.putAll(cl, true /* conditional */, keys...)
				}
			})
		}
		time.Sleep(2 * time.Second)
		return f.start(f.clients[:1], 0, putBlindly(keys, 1)).measure(t, 4*time.Second)
	})
}

// TestSequencerChosenDuringStall: the anchor returns to shard 1 while its wave waits for shard 2, and then shard 1 stalls again.
func TestSequencerChosenDuringStall(t *testing.T) {
	const ms = time.Millisecond
	compareToNoWaves(t, Config{Nodes: 12, Shards: 4}, 12, func(t *testing.T, f *txnFleet, keys []string) []time.Duration {
		f.setSyncDelays(10 * ms)
		first, second := f.leaderOfShard(1), f.leaderOfShard(2)
		stall := func(node string) {
			f.Net.SetPaused(node, true)
			f.running.Go(func() {
				time.Sleep(170 * ms)
				f.Net.SetPaused(node, false)
			})
		}

		f.start(f.clients[:4], 0, putBlindly(keys, 1))
		var used atomic.Int64
		cold := f.start(f.clients[4:], 100 /* perSecond */, func(f *txnFleet, cl *client.Client) error {
			name := fmt.Sprint("cold", used.Add(1))
			return f.putAll(cl, false, f.keyOn(3, name), f.keyOn(4, name))
		})
		time.Sleep(500 * ms)

		stall(first)
		time.Sleep(2225 * ms) // until just before the first selection that no longer avoids shard 1
		cold.measuring.Store(true)
		stall(second)
		time.Sleep(151 * ms)
		stall(first)
		return cold.measure(t, 600*ms)
	})
}
