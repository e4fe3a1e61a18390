package client_test

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestQueueAfterRestore: 'kvctl backup restore --with-leased' restores keys without their leases. Messages that were taken
// at the time of the backup must be delivered again.
func TestQueueAfterRestore(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		cl, ctx := s.Client(), t.Context()
		q := s.Queue("q", concurrency.Visibility(time.Hour))
		if err := q.Push(ctx, []byte("work")); err != nil {
			t.Fatal(err)
		}
		if _, err := q.TryPop(ctx); err != nil {
			t.Fatal(err)
		}

		leased := 0
		for kv, err := range cl.Range(ctx, client.Prefix(concurrency.QueuePrefix("q"))) {
			if err != nil {
				t.Fatal(err)
			}
			if kv.Lease == 0 {
				continue
			}
			leased++
			if _, err := cl.Put(ctx, kv.Key, kv.Value, client.AllowReserved()); err != nil { // this detaches the key from its lease
				t.Fatal(err)
			}
		}
		if leased == 0 {
			t.Fatal("no key of the queue was attached to a lease")
		}

		m, err := s.Queue("q").Pop(timeoutContext(t, time.Minute))
		if err != nil || string(m.Value) != "work" || m.Attempts != 2 {
			t.Errorf("after the restore, the queue delivers %+v, %v", m, err)
		}
	})
}

// A delayed message is delivered on time even if a restore has lost its timer, or has made it permanent.
func TestDelayedMessageWithoutTimer(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, SameDate: true}, func(t *testing.T, c *sim.Cluster) {
		s, done := newSession(t, c, "a")
		defer done()
		cl, ctx := s.Client(), t.Context()
		const delay = 2 * time.Minute

		for name, lose := range map[string]func(key string) client.Op{
			"missing":   func(key string) client.Op { return client.OpDelete(key) },
			"permanent": func(key string) client.Op { return client.OpPut(key, nil, client.AllowReserved()) },
		} {
			pushed := time.Now()
			if err := s.Queue(name).PushWith(ctx, []byte("later"), concurrency.PushDelay(delay)); err != nil {
				t.Fatal(err)
			}
			_, timers := concurrency.DelayKeys(name)
			page, err := cl.RangePage(ctx, client.Prefix(timers))
			if err != nil || len(page.KVs) != 1 {
				t.Fatalf("got the timers %v and %v, want one", page.KVs, err)
			}
			if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{lose(page.KVs[0].Key)}}); err != nil {
				t.Fatal(err)
			}

			if _, err := s.Queue(name).Pop(timeoutContext(t, 2*delay)); err != nil {
				t.Fatal(err)
			}
			if waited := time.Since(pushed); waited < delay || waited > delay+5*time.Second {
				t.Errorf("with a %s timer, the message came after %v, want %v", name, waited, delay)
			}
		}
	})
}
