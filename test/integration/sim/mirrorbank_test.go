package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/harness/workload"
)

// TestMirrorBank reads the accounts of a bank in a cluster that follows another one. Whenever the mirror's cursor,
// which is a key of the copy, says that the copy is complete, the sum must be right. Meanwhile, nodes of both clusters
// crash, the network fails, and two mirrors run for short times.
func TestMirrorBank(t *testing.T) {
	seed := seeded.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 3)
		defer west.Close()
		defer east.Close()

		var recorder history.Recorder
		recorder.Start()
		bank := workload.Bank{Recorder: &recorder, Accounts: 8, Pause: 50 * time.Millisecond, CallTimeout: 10 * time.Second}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var wg sync.WaitGroup
		for i := range 3 {
			app, rng := east.Connect(fmt.Sprint("app", i), client.Config{}), rand.New(rand.NewPCG(seed, uint64(i)))
			wg.Go(func() { bank.Run(ctx, app, i, rng) })
		}

		for i := range 2 {
			from, to := east.Connect(fmt.Sprint("mirror", i), client.Config{}), west.Connect(fmt.Sprint("mirror", i), client.Config{})
			rng := rand.New(rand.NewPCG(seed, uint64(10+i)))
			wg.Go(func() {
				for ctx.Err() == nil {
					life, end := context.WithTimeout(ctx, time.Duration(rng.Int64N(int64(time.Minute))))
					// Follow always returns its context's error.
					_ = mirror.Follow(life, from, to, mirror.Options{SourceName: "east", TargetName: "west"})
					end()
					time.Sleep(time.Duration(rng.Int64N(int64(10 * time.Second))))
				}
			})
		}
		for _, name := range west.Names() { // one mirror is always a little behind the other
			west.Net.SetLatency("mirror1", name, 20*time.Millisecond)
		}

		consistentReads, reader := 0, west.Connect("reader", client.Config{})
		wg.Go(func() {
			for ctx.Err() == nil {
				if ok, err := bank.ReadMirror(ctx, reader); ok && err == nil {
					consistentReads++
				}
				time.Sleep(unlessShort(5*time.Millisecond, 25*time.Millisecond))
			}
		})

		rng := rand.New(rand.NewPCG(seed, 99))
		for range unlessShort(5, 3) {
			c := []*Cluster{east, west}[rng.IntN(2)]
			name := c.Names()[rng.IntN(3)]
			switch rng.IntN(4) {
			case 0:
				c.Crash(name)
				time.Sleep(2 * time.Second)
				c.StartNode(name)
				c.WaitReady(recoverTimeout, name)
			case 1:
				c.Net.Partition(c.Names(), []string{fmt.Sprint("mirror", rng.IntN(2))}) // the other one continues
				time.Sleep(time.Duration(rng.Int64N(int64(20 * time.Second))))
				c.Net.Heal()
			case 2:
				if _, err := east.clients["app0"].Admin().Compact(timeoutContext(t, recoverTimeout), client.Compaction{}); err != nil {
					t.Error(err)
				}
			default:
				c.JumpClock(name, time.Duration(rng.Int64N(int64(2*time.Second)))-time.Second)
			}
			time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
		}
		cancel()
		wg.Wait()

		from := east.Connect("last", client.Config{})
		m := startMirror(t, from, west.Connect("last", client.Config{}), mirror.Options{})
		m.awaitCopied(put(t, from, "last", "1"))
		m.stop()
		compareKeys(t, from, reader)
		if err := bank.Check(timeoutContext(t, recoverTimeout), reader); err != nil {
			t.Error(err)
		}
		if consistentReads < 20 {
			t.Errorf("the target was complete for only %d reads", consistentReads)
		}
		t.Logf("%v; the target was complete for %d reads", &bank, consistentReads)
	})
}

// TestMirrorLargeTxn copies transactions that need several transactions in the target. The target must not report
// that it is complete while it has only a part of them.
func TestMirrorLargeTxn(t *testing.T) {
	rng := seeded.Rand(t)
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		west.Net.SetDefaultLatency(5 * time.Millisecond) // transactions take longer
		from, to := east.Connect("app", client.Config{}), west.Connect("app", client.Config{})
		m := startMirror(t, east.Connect("mirror", client.Config{}), west.Connect("mirror", client.Config{}), mirror.Options{})
		defer func() { m.stop() }()

		ctx, cancel := context.WithCancel(t.Context())
		var reading sync.WaitGroup
		defer reading.Wait()
		defer cancel()
		seen := map[bool]int{}
		reading.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
				var cursor mirror.Cursor
				values := map[string]int{}
				for kv, err := range to.Range(ctx, client.IncludeReserved(), client.Snapshot(), client.From(mirror.CursorKey), client.To("large0")) {
					switch {
					case err != nil:
						values = nil
					case kv.Key != mirror.CursorKey:
						values[string(kv.Value)]++
					case json.Unmarshal(kv.Value, &cursor) != nil:
						t.Errorf("the cursor is %s", kv.Value)
					}
				}
				seen[cursor.Consistent]++
				if cursor.Consistent && len(values) > 1 {
					t.Errorf("the target is complete, but its keys come from several transactions: %v", values)
				}
			}
		})

		for i := range 4 {
			txn := client.Txn{}
			for n := range client.MaxTxnOps {
				txn.Then = append(txn.Then, client.OpPut(fmt.Sprint("large/", n), fmt.Append(nil, i)))
			}
			res, err := from.Txn(timeoutContext(t, recoverTimeout), txn)
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Duration(rng.Int64N(int64(20 * time.Millisecond))))
			m.stop()
			m.start()
			m.awaitCopied(res.Revision)
		}

		cancel()
		reading.Wait()
		if seen[true] == 0 || seen[false] == 0 {
			t.Errorf("reads must find the target complete and incomplete, but found: %v", seen)
		}
	})
}
