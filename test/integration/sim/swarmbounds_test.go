package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// This file has the time bounds of runs without faults. They hold during slot moves too.

const (
	// maxHandoverPause is how long the manual allows a slot move to block a call.
	maxHandoverPause = 2500 * time.Millisecond
	// maxExpiryDelay is how late a key or a lease may expire.
	maxExpiryDelay = time.Second
	// maxLeaseRestarts is how often leader changes may restart the TTL of one lease.
	maxLeaseRestarts = 3
	// commitsPerTurn is how long a Transact with several reads holds its latches, in the time of one commit.
	commitsPerTurn = 12
)

// maxCallTime allows for one slot move.
func (s *swarm) maxCallTime() time.Duration { return s.scaled(maxHandoverPause) }

// maxDenseCallTime also allows for the queue of the dense keys, or of the shop.
func (s *swarm) maxDenseCallTime() time.Duration {
	queueTime := s.denseQueueTime()
	// A change of permissions or quotas rejects the writes that already wait, so each of them can waste a turn.
	if s.has("auth") || s.has("quotas") {
		queueTime *= 2
	}
	return max(s.maxCallTime(), maxHandoverPause+queueTime)
}

// denseQueueTime is how long a call on the dense keys waits if every other writer has its turn first.
func (s *swarm) denseQueueTime() time.Duration {
	return (denseClients + clientsPerWorkload - 1) * commitsPerTurn * s.commitTime()
}

func (s *swarm) maxLateness() time.Duration {
	if s.movesSlots() {
		return s.scaled(maxExpiryDelay + maxHandoverPause)
	}
	return s.scaled(maxExpiryDelay)
}

// reportOutage fails the run for an outage that nothing permits, until the end of the run interrupts the clients.
func (s *swarm) reportOutage(err error) {
	if s.clients.ctx.Err() == nil {
		s.reportMiss(fmt.Errorf("outage that no feature or fault permits: %w", err))
	}
}

// pointOps are the operations whose latency depends neither on the amount of data, nor on the caller, nor on the holder of a lock.
var pointOps = []string{"get", "put", "delete", "txn", "keep-alive"}

// boundCalls limits the latency of each of the pointOps of a Go client.
func (s *swarm) boundCalls(host string, cfg *client.Config) {
	bound := s.maxCallTime()
	if slices.Contains([]string{denseKeys, denseHolder, blindBursts, shop, shopManager}, strings.TrimRight(host, "0123456789")) {
		bound = s.maxDenseCallTime()
	}

	// On a slow cluster, the default timeout would end a call before it reaches the bound.
	cfg.Timeout = s.longCallTimeout()
	cfg.Trace = func(_ context.Context, call client.Trace) {
		if slices.Contains(pointOps, call.Op) && call.Took > bound {
			s.reportMiss(fmt.Errorf("a %s of %s took %v without any fault, want at most %v: %+v", call.Op, host, call.Took, bound, call))
		}
	}
}

// boundDenseCall also covers ranges and whole Transact calls.
func (s *swarm) boundDenseCall(name string, took time.Duration) {
	if took > s.maxDenseCallTime() {
		s.reportMiss(fmt.Errorf("dense keys: %s took %v without any fault, want at most %v", name, took, s.maxDenseCallTime()))
	}
}

// TestBoundsBelowTimeouts checks that a call can miss its bound before it times out, at every speed of the cluster.
func TestBoundsBelowTimeouts(t *testing.T) {
	for delay := minLatency; delay <= maxSlowTime; delay += time.Millisecond {
		s := &swarm{features: featureNames(), config: Config{Latency: delay / 2, SyncDelay: delay}}
		s.shared.init(s)
		if bound, timeout := s.maxCallTime(), s.callTimeout(); bound >= timeout {
			t.Errorf("commits of %v: got the bound %v, want less than %v", s.commitTime(), bound, timeout)
		}
		if bound, timeout := s.maxDenseCallTime(), s.shared.dense.CallTimeout; bound >= timeout {
			t.Errorf("commits of %v: got the bound %v for dense keys, want less than %v", s.commitTime(), bound, timeout)
		}
	}
}

// boundLeaseExpiry abandons one lease after the other, and checks that each expires in time.
func boundLeaseExpiry(s *swarm) {
	s.runClients("lease-expiry", 1, func(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
		for sleepFor(ctx, durationBelow(rng, 2*time.Second)) {
			// Another feature may have filled the memory for leases.
			if id, err := cl.Grant(ctx, s.shortTTL()); err == nil {
				s.reportMiss(s.awaitExpiry(ctx, cl, id))
			}
		}
	})
}

// awaitExpiry fails if a lease outlives its TTL. A new leader or a slot move restarts a short TTL, and the bound with it.
// Without slot moves, leaders change only a few times, when they move to their preferred nodes.
func (s *swarm) awaitExpiry(ctx context.Context, cl *client.Client, id uint64) error {
	remaining := s.shortTTL()
	due := time.Now().Add(remaining)
	restarts := 0
	for sleepFor(ctx, s.scaled(250*time.Millisecond)) {
		late := time.Since(due)
		state, err := cl.LeaseState(ctx, id)
		switch {
		case errors.Is(err, client.ErrLeaseNotFound), ctx.Err() != nil:
			return nil //nolint:nilerr // the lease has expired, or the run has ended
		case err != nil:
			return fmt.Errorf("read lease %d: %w", id, err)
		case restarts > maxLeaseRestarts && !s.movesSlots():
			return fmt.Errorf("the TTL of lease %d has restarted %d times without any fault", id, restarts)
		case state.Left > remaining:
			due = time.Now().Add(state.Left)
			restarts++
		case late > s.maxLateness():
			return fmt.Errorf("lease %d still exists %v after it was due, want at most %v", id, late, s.maxLateness())
		}
		remaining = state.Left
	}
	return nil
}
