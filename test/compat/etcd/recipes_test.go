package etcd

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// newSessions returns n sessions of etcd's package concurrency. Each has a client of its own, and they use the nodes in
// turn.
func newSessions(t testing.TB, endpoints []string, n int) []*concurrency.Session {
	t.Helper()
	const ttl = 60
	var sessions []*concurrency.Session
	for i := range n {
		s, err := concurrency.NewSession(dial(t, endpoints[i%len(endpoints)]), concurrency.WithTTL(ttl))
		if err != nil {
			t.Fatal(err)
		}
		sessions = append(sessions, s)
	}
	return sessions
}

// TestElection: if two candidates campaign at the same time, one is elected. Each waits for the candidates with lower
// revisions, so the test fails if revisions of different keys have no order.
func TestElection(t *testing.T) {
	t.Parallel()
	c, ctx := start(t), testContext(t)
	candidates := newSessions(t, c.EtcdEndpoints(), 6)

	for i := range 100 {
		name := fmt.Sprintf("election/%d", i)
		var leaders atomic.Int32
		elected := make(chan *concurrency.Election, 2)
		ctx, cancel := context.WithCancel(ctx)
		var campaigns sync.WaitGroup
		for _, s := range []*concurrency.Session{candidates[i%6], candidates[(i+1)%6]} {
			campaigns.Go(func() {
				e := concurrency.NewElection(s, name)
				if err := e.Campaign(ctx, "x"); err == nil {
					leaders.Add(1)
					elected <- e
				} else if !errors.Is(err, context.Canceled) {
					t.Errorf("campaign: %v", err)
				}
			})
		}

		first := <-elected
		// Wait until both candidates have written their keys. The second one then sees that it is not elected.
		for bothWritten := false; !bothWritten; {
			resp, err := candidates[0].Client().Get(ctx, name+"/", clientv3.WithPrefix(), clientv3.WithCountOnly())
			if err != nil {
				t.Fatal(err)
			}
			bothWritten = resp.Count == 2
		}
		if n := leaders.Load(); n != 1 {
			t.Fatalf("election %d has %d leaders", i, n)
		}

		if i%2 == 0 { // the second candidate is elected next
			if err := first.Resign(ctx); err != nil {
				t.Fatal(err)
			}
			<-elected
		}
		cancel()
		campaigns.Wait()
	}
}

// TestMutex: no increment is lost if a counter is read and written under etcd's Mutex.
func TestMutex(t *testing.T) {
	t.Parallel()
	c, ctx := start(t), testContext(t)

	const holders, rounds = 4, 10
	var work sync.WaitGroup
	for _, s := range newSessions(t, c.EtcdEndpoints(), holders) {
		work.Go(func() {
			for range rounds {
				m := concurrency.NewMutex(s, "mutex")
				if err := m.Lock(ctx); err != nil {
					t.Errorf("lock: %v", err)
					return
				}

				resp, err := s.Client().Get(ctx, "counter")
				n := 0
				if err == nil && len(resp.Kvs) > 0 {
					n, err = strconv.Atoi(string(resp.Kvs[0].Value))
				}
				if err == nil {
					_, err = s.Client().Put(ctx, "counter", strconv.Itoa(n+1))
				}
				err = errors.Join(err, m.Unlock(ctx))
				if err != nil {
					t.Errorf("count: %v", err)
					return
				}
			}
		})
	}
	work.Wait()

	resp, err := dial(t, c.EtcdEndpoints()...).Get(ctx, "counter")
	if err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != strconv.Itoa(holders*rounds) {
		t.Errorf("the counter is %v, %v, want %d", resp, err, holders*rounds)
	}
}

// TestSTM: the total does not change while money is transferred with etcd's software transactional memory.
func TestSTM(t *testing.T) {
	t.Parallel()
	c, ctx := start(t), testContext(t)
	const accounts, movers, moves, start = 5, 4, 15, 100
	client := dial(t, c.EtcdEndpoints()...)
	for i := range accounts {
		if _, err := client.Put(ctx, fmt.Sprintf("account/%d", i), strconv.Itoa(start)); err != nil {
			t.Fatal(err)
		}
	}

	var work sync.WaitGroup
	for m := range movers {
		work.Go(func() {
			for i := range moves {
				from, to := fmt.Sprintf("account/%d", (m+i)%accounts), fmt.Sprintf("account/%d", (m+3*i+1)%accounts)
				if from == to {
					continue
				}
				_, err := concurrency.NewSTM(client, func(s concurrency.STM) error {
					a, errA := strconv.Atoi(s.Get(from))
					b, errB := strconv.Atoi(s.Get(to))
					s.Put(from, strconv.Itoa(a-1))
					s.Put(to, strconv.Itoa(b+1))
					return errors.Join(errA, errB)
				}, concurrency.WithAbortContext(ctx))
				if err != nil {
					t.Errorf("move: %v", err)
					return
				}
			}
		})
	}
	work.Wait()

	resp, err := client.Get(ctx, "account/", clientv3.WithPrefix())
	if err != nil {
		t.Fatal(err)
	}
	sum := 0
	for _, kv := range resp.Kvs {
		n, err := strconv.Atoi(string(kv.Value))
		if err != nil {
			t.Fatal(err)
		}
		sum += n
	}
	if sum != accounts*start {
		t.Errorf("the total is %d, want %d", sum, accounts*start)
	}
}

// TestLeaseEnds: the keys of a lease are deleted if it is not renewed, and kept if it is.
func TestLeaseEnds(t *testing.T) {
	t.Parallel()
	c, ctx := start(t), testContext(t)
	client := dial(t, c.EtcdEndpoints()...)
	const ttl = 10 // clientv3 gives up a lease if it gets no response for that long
	for _, key := range []string{"lease/kept", "lease/left"} {
		lease, err := client.Grant(ctx, ttl)
		if err != nil {
			t.Fatal(err)
		}
		if key == "lease/kept" {
			if _, err := client.KeepAlive(ctx, lease.ID); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := client.Put(ctx, key, "x", clientv3.WithLease(lease.ID)); err != nil {
			t.Fatal(err)
		}
	}

	for resp := range client.Watch(ctx, "lease/left", clientv3.WithFilterPut()) {
		if len(resp.Events) > 0 {
			break
		}
	}
	time.Sleep(ttl * time.Second) // twice as long as the other lease would have lasted
	resp, err := client.Get(ctx, "lease/", clientv3.WithPrefix())
	if err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Key) != "lease/kept" {
		t.Errorf("the remaining keys are %v, %v, want lease/kept", resp, err)
	}
}
