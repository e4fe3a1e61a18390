package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// txnFleet is a cluster with separate clients. A round trip and a sync take 0.5 ms each, and CPU time is free.
type txnFleet struct {
	*Cluster
	ctx     context.Context // ends the load
	owners  *[slot.Count]uint32
	clients []*client.Client
	running sync.WaitGroup
}

// txnLoad is what each client of a txnFleet does.
type txnLoad func(*txnFleet, *client.Client) error

func withTxnFleet(t *testing.T, cfg Config, clients int, test func(t *testing.T, f *txnFleet)) {
	synctest.Test(t, func(t *testing.T) {
		cfg.Latency = 250 * time.Microsecond
		ctx, cancel := context.WithCancel(t.Context())
		f := &txnFleet{Cluster: Start(t, cfg), ctx: ctx}
		defer f.Close()
		defer f.running.Wait()
		defer cancel()
		f.WaitReady(time.Minute, f.Names()...)
		time.Sleep(10 * time.Second) // leaderships move to the preferred nodes
		f.setSyncDelays(500 * time.Microsecond)

		m, err := f.Connect("admin", client.Config{}).Admin().ClusterMap(ctx)
		noError(t, err)
		f.owners = &m.Owners
		for i := range clients {
			cl := f.Connect(fmt.Sprint("app", i), client.Config{})
			_, err := cl.Count(ctx) // opens the connections
			noError(t, err)
			f.clients = append(f.clients, cl)
		}
		test(t, f)
	})
}

// latencies collects how long the operations of a load take while it is measured.
type latencies struct {
	measuring atomic.Bool
	mu        sync.Mutex // guards took
	took      []time.Duration
}

// start runs a load with Poisson arrivals or, at rate 0, in a closed loop.
func (f *txnFleet) start(clients []*client.Client, perSecond float64, load txnLoad) *latencies {
	l := new(latencies)
	for _, cl := range clients {
		f.running.Go(func() {
			for next := time.Now(); f.ctx.Err() == nil; {
				if perSecond > 0 {
					next = next.Add(time.Duration(rand.ExpFloat64() * float64(len(clients)) / perSecond * float64(time.Second)))
					sleepFor(f.ctx, time.Until(next))
				}

				began := time.Now()
				if err := load(f, cl); err != nil && f.ctx.Err() == nil {
					f.t.Error(err)
				}
				if l.measuring.Load() {
					l.mu.Lock()
					l.took = append(l.took, time.Since(began))
					l.mu.Unlock()
				}
			}
		})
	}
	return l
}

// measure returns the sorted latencies of the operations that end within d.
func (l *latencies) measure(t *testing.T, d time.Duration) []time.Duration {
	l.measuring.Store(true)
	time.Sleep(d)
	l.measuring.Store(false)

	l.mu.Lock()
	defer l.mu.Unlock()
	took := l.took
	l.took = nil
	if len(took) == 0 {
		t.Fatalf("no operation has ended within %v", d)
	}
	slices.Sort(took)
	return took
}

// samples returns the number of samples in a histogram, summed over all nodes.
func (f *txnFleet) samples(name string) (sum float64) {
	for _, node := range f.Names() {
		for _, family := range f.gather(node) {
			for _, m := range family.GetMetric() {
				if family.GetName() == name {
					sum += float64(m.GetHistogram().GetSampleCount())
				}
			}
		}
	}
	return sum
}

func (f *txnFleet) shardOf(key string) uint32 { return f.owners[slot.Of([]byte(key))] }

// keysApart returns keys on n different shards, except for the given ones. draw returns the number of a key.
func (f *txnFleet) keysApart(n int, draw func() int, except ...uint32) (keys []string) {
	used := slices.Clone(except)
	for len(keys) < n {
		key := fmt.Sprint("k/", draw())
		if !slices.Contains(used, f.shardOf(key)) {
			keys = append(keys, key)
			used = append(used, f.shardOf(key))
		}
	}
	return keys
}

const fleetKeys = 5000

func uniformKey() int { return rand.N(fleetKeys) }

// skewedKey draws a fifth of the keys from the first percent.
func skewedKey() int {
	if rand.N(5) == 0 {
		return rand.N(fleetKeys / 100)
	}
	return uniformKey()
}

func twoOfEightKeys() []string {
	order := rand.Perm(8)
	return []string{fmt.Sprint("hot/", order[0]), fmt.Sprint("hot/", order[1])}
}

func (f *txnFleet) putAll(cl *client.Client, conditional bool, keys ...string) error {
	var txn client.Txn
	for _, key := range keys {
		txn.Then = append(txn.Then, client.OpPut(key, []byte("0")))
		if conditional {
			txn.If = append(txn.If, client.IfVersion(key, client.Less, 1<<30))
		}
	}
	_, err := cl.Txn(f.ctx, txn)
	return err
}

func (f *txnFleet) transact(cl *client.Client, writes bool, keys ...string) error {
	_, err := cl.Transact(f.ctx, func(tx *client.Tx) error {
		for _, key := range keys {
			if _, err := tx.Get(key); err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
		}
		for i := 0; writes && i < len(keys); i++ {
			if err := tx.Put(keys[i], nil); err != nil {
				return err
			}
		}
		return nil
	})
	return err
}

func putTwoKeys(f *txnFleet, cl *client.Client) error {
	return f.putAll(cl, false /* conditional */, f.keysApart(2, uniformKey)...)
}

func readTwoKeys(f *txnFleet, cl *client.Client) error {
	return f.transact(cl, false /* writes */, f.keysApart(2, uniformKey)...)
}

func putHotKeys(f *txnFleet, cl *client.Client) error {
	return f.putAll(cl, false /* conditional */, twoOfEightKeys()...)
}

func putHotKeyFirst(f *txnFleet, cl *client.Client) error {
	return f.putAll(cl, true /* conditional */, "hot", f.keysApart(1, uniformKey, f.shardOf("hot"))[0])
}

func transferHotKeys(f *txnFleet, cl *client.Client) error {
	return f.transact(cl, true /* writes */, twoOfEightKeys()...)
}

func updateKeys(shards int, draw func() int) txnLoad {
	return func(f *txnFleet, cl *client.Client) error {
		return f.transact(cl, true /* writes */, f.keysApart(shards, draw)...)
	}
}

func putKeysIf(shards int, draw func() int) txnLoad {
	return func(f *txnFleet, cl *client.Client) error {
		return f.putAll(cl, true /* conditional */, f.keysApart(shards, draw)...)
	}
}

func getHotKey(f *txnFleet, cl *client.Client) error {
	if _, err := cl.Get(f.ctx, twoOfEightKeys()[0]); !errors.Is(err, client.ErrNotFound) {
		return err
	}
	return nil
}

func putHotKey(f *txnFleet, cl *client.Client) error {
	_, err := cl.Put(f.ctx, twoOfEightKeys()[0], nil)
	return err
}

func putAndReadBack(f *txnFleet, cl *client.Client) error {
	keys := f.keysApart(2, uniformKey)
	if err := f.putAll(cl, false /* conditional */, keys...); err != nil {
		return err
	}
	_, err := cl.Get(f.ctx, keys[1])
	return err
}

// fleetLoad is the load of some clients. At rate 0 they run in a closed loop.
type fleetLoad struct {
	clients   int
	perSecond float64
	load      txnLoad
}

// TestTxnCosts bounds what the operations of separate clients cost. The entries and requests include the background load's.
// With -v it prints the figures.
func TestTxnCosts(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name                    string
		measured, background    fleetLoad
		length                  time.Duration
		maxEntries, maxRequests float64       // per operation; 0: any
		maxMedian               time.Duration // 0: any
	}{
		{name: "read-only", measured: fleetLoad{2, 0, readTwoKeys}, length: 100 * ms, maxEntries: 0.05, maxRequests: 2.1},
		{name: "read-only next to writers", measured: fleetLoad{8, 0, readTwoKeys}, background: fleetLoad{4, 200, putTwoKeys}, length: 100 * ms, maxRequests: 2.2},
		{name: "lone", measured: fleetLoad{1, 0, putTwoKeys}, length: 200 * ms, maxEntries: 2.3, maxMedian: 3 * ms},
		{name: "60 per second", measured: fleetLoad{8, 60, putTwoKeys}, length: 3 * time.Second, maxEntries: 2.4, maxMedian: 3 * ms},
		{name: "read back", measured: fleetLoad{8, 60, putAndReadBack}, length: time.Second, maxMedian: 5500 * time.Microsecond},
		{name: "busy", measured: fleetLoad{64, 0, putTwoKeys}, length: 60 * ms, maxEntries: 0.5, maxMedian: 5 * ms},
		{name: "conditional", measured: fleetLoad{64, 0, putKeysIf(2, uniformKey)}, length: 60 * ms, maxEntries: 0.5, maxRequests: 1.1},
		{name: "conditional on three shards", measured: fleetLoad{64, 0, putKeysIf(3, uniformKey)}, length: 60 * ms, maxEntries: 0.58, maxRequests: 1.25},
		{name: "conditional and skewed", measured: fleetLoad{64, 0, putKeysIf(2, skewedKey)}, length: 60 * ms, maxEntries: 0.58, maxRequests: 1.4},
		{name: "update", measured: fleetLoad{64, 0, updateKeys(2, uniformKey)}, length: 60 * ms, maxEntries: 0.7},
		{name: "hot keys", measured: fleetLoad{32, 0, putHotKeys}, length: 200 * ms, maxEntries: 2, maxMedian: 45 * ms},
		{name: "hot key first", measured: fleetLoad{32, 0, putHotKeyFirst}, length: 100 * ms, maxEntries: 0.78, maxMedian: 5 * ms},
		{name: "hot transfers", measured: fleetLoad{32, 0, transferHotKeys}, length: 400 * ms, maxEntries: 3.3},
		{name: "get of a contended key", measured: fleetLoad{2, 200, getHotKey}, background: fleetLoad{16, 400, putHotKeys}, length: 600 * ms, maxMedian: 2 * ms},
		{name: "put of a contended key", measured: fleetLoad{2, 100, putHotKey}, background: fleetLoad{16, 400, putHotKeys}, length: 600 * ms, maxMedian: 4 * ms},
		{name: "get of a hot key", measured: fleetLoad{2, 200, getHotKey}, background: fleetLoad{16, 0, putHotKeys}, length: 200 * ms, maxMedian: 4 * ms},
		{name: "put of a hot key", measured: fleetLoad{2, 200, putHotKey}, background: fleetLoad{16, 0, putHotKeys}, length: 200 * ms, maxMedian: 7 * ms},
	} {
		t.Run(tc.name, func(t *testing.T) {
			clients := tc.measured.clients
			withTxnFleet(t, Config{Nodes: 3, Shards: 4}, clients+tc.background.clients, func(t *testing.T, f *txnFleet) {
				f.start(f.clients[clients:], tc.background.perSecond, tc.background.load)
				load := f.start(f.clients[:clients], tc.measured.perSecond, tc.measured.load)
				time.Sleep(tc.length / 2)

				entries, requests := f.samples("kvd_shard_entry_commands"), f.samples("kvd_request_duration_seconds")
				took := load.measure(t, tc.length)
				entries = (f.samples("kvd_shard_entry_commands") - entries) / float64(len(took))
				requests = (f.samples("kvd_request_duration_seconds") - requests) / float64(len(took))
				median := took[len(took)/2]

				t.Logf("%s: %.0f/s, p50 %v, p99 %v, %.2f entries, %.2f requests",
					tc.name, float64(len(took))/tc.length.Seconds(), median, took[len(took)*99/100], entries, requests)
				if tc.maxEntries > 0 && entries > tc.maxEntries {
					t.Errorf("got %.2f entries per operation, want at most %.2f", entries, tc.maxEntries)
				}
				if tc.maxRequests > 0 && requests > tc.maxRequests {
					t.Errorf("got %.2f requests per operation, want at most %.2f", requests, tc.maxRequests)
				}
				if tc.maxMedian > 0 && median > tc.maxMedian {
					t.Errorf("got a median of %v, want at most %v", median, tc.maxMedian)
				}
			})
		})
	}
}

// TestWatchNextToHotKeys bounds the time from the start of a put to its event, if the watch also covers keys whose blind
// transactions conflict. With -v it prints the latencies.
func TestWatchNextToHotKeys(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name      string
		syncDelay time.Duration
		perSecond float64
		length    time.Duration
		maxMedian time.Duration
	}{
		{name: "fast disks", syncDelay: ms / 2, perSecond: 300, length: 2 * time.Second, maxMedian: 6 * ms},
		{name: "slow disks", syncDelay: 5 * ms, perSecond: 50, length: 15 * time.Second, maxMedian: 25 * ms},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 3, Shards: 4}, 10, func(t *testing.T, f *txnFleet) {
				const coldKey, events = "hot/cold", 100
				f.setSyncDelays(tc.syncDelay)
				watcher, writer, hotWriters := f.clients[0], f.clients[1:2], f.clients[2:]

				delivered := make(chan struct{}, 1)
				f.running.Go(func() {
					for update, err := range watcher.Watch(f.ctx, client.Prefix("hot/")) {
						if err != nil && f.ctx.Err() == nil {
							t.Error(err)
						}
						for _, event := range update.Events {
							if event.KV.Key == coldKey {
								delivered <- struct{}{}
							}
						}
					}
				})
				f.start(hotWriters, tc.perSecond, putHotKeys)
				time.Sleep(time.Second)

				took := f.start(writer, events/tc.length.Seconds(), func(f *txnFleet, cl *client.Client) error {
					if _, err := cl.Put(f.ctx, coldKey, nil); err != nil {
						return err
					}
					select {
					case <-delivered:
					case <-f.ctx.Done():
					}
					return nil
				}).measure(t, tc.length)

				median := took[len(took)/2]
				t.Logf("%d events, p50 %v", len(took), median)
				if len(took) < events/2 {
					t.Errorf("got %d events, want about %d", len(took), events)
				}
				if median > tc.maxMedian {
					t.Errorf("got a median of %v, want at most %v", median, tc.maxMedian)
				}
			})
		})
	}
}
