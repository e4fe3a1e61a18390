package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// These workloads make requests of different kinds wait for the same keys.

const (
	httpUpdates = "http-updates"
	busyLeases  = "busy-leases"
	lostWaiters = "lost-waiters"

	pathLatchedUpdate = "HTTP caller read under a latch"
	pathBusyLeaseEnd  = "lease ended under load"
	pathDismissal     = "HTTP caller was dismissed"
)

var _ = registerFeatures(
	feature{name: httpUpdates, percent: 10, paths: []string{pathLatchedUpdate}, start: startHTTPUpdates},
	feature{name: busyLeases, percent: 10, uses: history.LeaseMemory, paths: []string{pathBusyLeaseEnd}, start: startBusyLeases},
	feature{name: lostWaiters, percent: 10, paths: []string{pathDismissal}, start: startLostWaiters},
)

// httpCaller returns a caller that sends each request to a random node.
func (s *swarm) httpCaller() httpCaller {
	s.cluster.ClientHost(keyedHost)
	return httpCaller{send: func(ctx context.Context, line string) (keyedResponse, error) {
		names := s.cluster.GatewayNodes()
		return keyedRequest{token: s.cluster.Token, line: line}.send(ctx, s.cluster, names[rand.N(len(names))])
	}}
}

// sharedCounters are keys that every client increments together.
type sharedCounters struct {
	keys               []string
	certain, uncertain atomic.Int64
}

// newSharedCounters returns two counters, which are checked and deleted at the end of the run.
func (s *swarm) newSharedCounters(name string) *sharedCounters {
	c := &sharedCounters{keys: []string{name + "/a", name + "/b"}}
	s.slowWork = append(s.slowWork, name)
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		for _, key := range c.keys {
			kv, err := cl.Get(ctx, key)
			if err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
			got, _ := strconv.ParseInt(string(kv.Value), 10, 64)
			if least, most := c.certain.Load(), c.certain.Load()+c.uncertain.Load(); got < least || got > most {
				return fmt.Errorf("%s: got %d, want %d to %d", key, got, least, most)
			}
		}
		return errorOf(cl.DeletePrefix(ctx, name+"/"))
	})
	return c
}

// count records the outcome of an increment, and returns an error that the recorder accepts.
func (c *sharedCounters) count(err error) error {
	switch {
	case err == nil:
		c.certain.Add(1)
	case history.IsUncertain(err), history.WasExecuted(err):
		c.uncertain.Add(1)
	}
	return err
}

// startHTTPUpdates runs bursts in which HTTP callers and a Go client increment the same keys.
func startHTTPUpdates(s *swarm) {
	counters, h := s.newSharedCounters(httpUpdates), s.httpCaller()
	s.runClients(httpUpdates, 1, func(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
		for sleepFor(ctx, durationBelow(rng, s.paced(4*time.Second))) {
			var burst sync.WaitGroup
			for number := range 3 {
				burst.Go(func() {
					u, err := h.increment(s.deadline(20*time.Second), counters.keys...)
					s.recorder.RecordCall(httpUpdates, number, history.CallTxn, counters.count(err))
					if err == nil && u.latches > 0 {
						s.reached(pathLatchedUpdate)
					}
					// Leaders also change without faults, but not that often.
					if u.latches > maxLeaseRestarts && s.has(noFaults) && !s.movesSlots() {
						s.reportMiss(fmt.Errorf("a transaction over HTTP needed %+v without any fault", u))
					}
				})
			}
			for range 3 {
				s.recorder.RecordCall(httpUpdates, 3, history.CallTxn, counters.count(addOne(s.deadline(20*time.Second), cl, 0, counters.keys...)))
			}
			burst.Wait()
		}
	})
}

// startLostWaiters lets a host hang while its callers wait for keys. An HTTP caller then needs the same keys.
func startLostWaiters(s *swarm) {
	const host, callers = "vanishing", 12
	counters, h := s.newSharedCounters(lostWaiters), s.httpCaller()
	cl := s.cluster.Connect(host, client.Config{})
	rng := s.random(lostWaiters)
	s.clients.run(func(ctx context.Context) {
		for sleepFor(ctx, durationBelow(rng, 4*time.Second)) {
			// Each caller waits for its latch behind the others, because all of them have read the same revision.
			var lost sync.WaitGroup
			for range callers {
				lost.Go(func() { _ = counters.count(addOne(s.deadline(20*time.Second), cl, s.commitTime(), counters.keys...)) })
			}
			time.Sleep(5*s.commitTime() + durationBelow(rng, 10*s.commitTime()))
			s.cluster.Net.SetPaused(host, true)

			// This request for a latch stands for a failed attempt.
			began := time.Now()
			var u httpUpdate
			txn := fmt.Sprintf(`{"then":[{"delete":{"key":%q}},{"delete":{"key":%q}}]}`, counters.keys[0], counters.keys[1])
			if latch := h.awaitLatch(s.deadline(20*time.Second), txn, 0, &u); latch != "" {
				_, _ = h.send(s.deadline(3*time.Second), "DELETE latches/"+latch)
			}
			if u.dismissals > 0 {
				s.reached(pathDismissal)
			}
			_, err := h.increment(s.deadline(20*time.Second), counters.keys...)
			s.recorder.RecordCall(lostWaiters, 0, history.CallTxn, counters.count(err))
			if took, limit := time.Since(began), s.scaled(maxLostWaitersDelay)+s.maxLateness(); took > limit && s.has(noFaults) {
				s.reportMiss(fmt.Errorf("a writer waited %v behind lost clients, want at most %v", took, limit))
			}

			s.cluster.Net.SetPaused(host, false)
			lost.Wait()
		}
	})
}

// startBusyLeases abandons one lease after the other, while transactions are fenced by its lock and compare its key.
func startBusyLeases(s *swarm) {
	s.slowWork = append(s.slowWork, busyLeases)
	cl, rng := s.cluster.Connect(busyLeases, client.Config{}), s.random(busyLeases)
	s.clients.run(func(ctx context.Context) {
		for round := 0; sleepFor(ctx, durationBelow(rng, 2*time.Second)); round++ {
			s.recorder.RecordCall(busyLeases, 0, history.CallLock, s.abandonBusyLease(ctx, cl, fmt.Sprint(busyLeases, "/", round)))
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		return errorOf(cl.DeletePrefix(ctx, busyLeases+"/"))
	})
}

func (s *swarm) abandonBusyLease(ctx context.Context, cl *client.Client, name string) error {
	const writers, maxWritesEach = 6, 25
	ctx, cancel := context.WithTimeout(ctx, s.scaled(30*time.Second))
	defer cancel()
	grant, err := cl.AcquireLock(ctx, name, client.LockRequest{TTL: s.shortTTL()})
	if err != nil {
		return err
	}
	due := time.Now().Add(s.shortTTL())
	if _, err := cl.Put(ctx, name+"/key", nil, client.WithLease(grant.Lease)); err != nil {
		return err
	}

	var writing sync.WaitGroup
	var hasWritten, isFenced atomic.Bool
	for i := range writers {
		txn := client.Txn{
			If:     []client.Compare{client.IfVersion(name+"/key", client.Less, 2)},
			Then:   []client.Op{client.OpPut(fmt.Sprint(busyLeases, "/item", i), nil), client.OpPut(busyLeases+"/hot", nil)},
			Fences: []client.Fence{{Lock: name, Token: grant.Token}},
		}
		writing.Go(func() {
			sleepFor(ctx, time.Until(due)-10*s.commitTime())
			for range maxWritesEach {
				wasFenced := isFenced.Load()
				switch _, err := cl.Txn(ctx, txn); {
				case errors.Is(err, client.ErrFenced):
					isFenced.Store(true)
					return
				case err == nil && wasFenced:
					s.report(fmt.Errorf("%s: a write has passed a fence that had rejected an earlier one", name))
				case err == nil:
					hasWritten.Store(true)
				}
			}
		})
	}
	if s.has(noFaults) {
		s.reportMiss(s.awaitExpiry(ctx, cl, grant.Lease))
	}
	writing.Wait()
	if hasWritten.Load() && isFenced.Load() {
		s.reached(pathBusyLeaseEnd)
	}
	return nil
}
