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
	ctx     context.Context //nolint:containedctx // ends the load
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
		time.Sleep(4 * time.Second)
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

// TestTxnCosts bounds the log entries and requests per transaction of separate clients. With -v it prints them.
func TestTxnCosts(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name                    string
		clients                 int
		perSecond               float64
		length                  time.Duration
		load                    txnLoad
		writers                 int // further clients that put two keys each, 200 times per second in all
		maxEntries, maxRequests float64
	}{
		{name: "read-only", clients: 2, length: 100 * ms, load: readTwoKeys, maxEntries: 0.05, maxRequests: 2.1},
		{name: "read-only next to writers", clients: 8, length: 100 * ms, load: readTwoKeys, writers: 4, maxEntries: 0.3, maxRequests: 2.2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withTxnFleet(t, Config{Nodes: 3, Shards: 4}, tc.clients+tc.writers, func(t *testing.T, f *txnFleet) {
				f.start(f.clients[tc.clients:], 200, putTwoKeys)
				load := f.start(f.clients[:tc.clients], tc.perSecond, tc.load)
				time.Sleep(tc.length / 2)

				entries, requests := f.samples("kvd_shard_entry_commands"), f.samples("kvd_request_duration_seconds")
				took := load.measure(t, tc.length)
				entries = (f.samples("kvd_shard_entry_commands") - entries) / float64(len(took))
				requests = (f.samples("kvd_request_duration_seconds") - requests) / float64(len(took))

				t.Logf("%.0f/s, p50 %v, p99 %v, %.2f entries, %.2f requests",
					float64(len(took))/tc.length.Seconds(), took[len(took)/2], took[len(took)*99/100], entries, requests)
				if entries > tc.maxEntries {
					t.Errorf("got %.2f entries per transaction, want at most %.2f", entries, tc.maxEntries)
				}
				if requests > tc.maxRequests {
					t.Errorf("got %.2f requests per transaction, want at most %.2f", requests, tc.maxRequests)
				}
			})
		})
	}
}
