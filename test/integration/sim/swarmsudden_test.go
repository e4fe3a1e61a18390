package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// A scheduled fault rarely hits the few milliseconds in which a request is vulnerable. These features wake the clients
// first, or widen those windows.
var _ = registerFeatures(
	disturbance(feature{name: "sudden-faults", percent: 55}, (*swarm).strikeNodes),
	disturbance(feature{name: "lost-responses", percent: 45, needs: []string{"short-dedupe"}, disturbs: history.History}, (*swarm).loseResponses),
	disturbance(feature{name: "uneven-links", percent: 50}, (*swarm).varyLatencies),
	disturbance(feature{name: "leader-transfers", percent: 35, needs: []string{blindBursts}}, (*swarm).transferLeaders),
	feature{name: "failed-handovers", percent: 35, needs: []string{"slot-moves"}, disturbs: history.Service},
)

// longOutage exceeds the 10 s after which clients and gateways give up.
const longOutage = 11 * time.Second

// disturbance completes a feature that repeats a fault.
func disturbance(f feature, inject func(*swarm, context.Context, *rand.Rand)) feature {
	f.background = true
	f.disturbs |= history.Service
	f.start = func(s *swarm) {
		s.duringFaults(func(ctx context.Context) {
			for rng := s.random(f.name); ctx.Err() == nil; {
				inject(s, ctx, rng)
			}
		})
	}
	return f
}

func (s *swarm) shuffledNodes(rng *rand.Rand) (names []string) {
	for _, i := range rng.Perm(s.config.Nodes) {
		names = append(names, fmt.Sprint("n", i+1))
	}
	return names
}

// someClients returns about two thirds of the clients' hosts.
func (s *swarm) someClients(rng *rand.Rand) []string {
	return slices.DeleteFunc(s.cluster.ClientHosts(), func(string) bool { return rng.IntN(3) == 0 })
}

func forEachLink(sources, destinations []string, change func(from, to string)) {
	for _, from := range sources {
		for _, to := range destinations {
			change(from, to)
		}
	}
}

// wakeClients ends the pauses of workloads, and returns while their requests are in flight.
func (s *swarm) wakeClients(ctx context.Context, rng *rand.Rand) {
	s.wake.Notify()
	// A write takes 4 message delays, and up to 13 through a gateway.
	sleepFor(ctx, time.Duration(1+rng.IntN(12))*s.config.Latency+durationBelow(rng, s.config.Latency+2*s.config.SyncDelay))
}

// strikeNodes stalls a node's disk, or partitions it from all peers, or from one peer and most clients. It prefers times
// at which slots are being copied, and then spares the node that copies them.
func (s *swarm) strikeNodes(ctx context.Context, rng *rand.Rand) {
	const stall, isolate, cutLink = 0, 1, 2
	nodes, kind := s.shuffledNodes(rng), oneOf(rng, stall, stall, stall, stall, isolate, cutLink)
	select {
	case <-time.After(time.Second + durationBelow(rng, 4*time.Second)):
	case destination := <-s.copying:
		nodes = append(slices.DeleteFunc(nodes, func(name string) bool { return name == destination }), destination)
		kind = oneOf(rng, kind, cutLink, cutLink)
	case <-ctx.Done():
		return
	}
	s.wakeClients(ctx, rng)
	defer s.activeSince("sudden-faults", time.Now())

	victim := nodes[:1]
	others := nodes[1:]
	duration := longOutage
	switch disk := s.cluster.Disk(nodes[0]); {
	case kind == stall && disk != nil:
		const stallTime = 3 * time.Second
		disk.SetSyncDelay(stallTime)
		sleepFor(ctx, stallTime)
		disk.SetSyncDelay(s.config.SyncDelay)
		return
	case kind == cutLink:
		others = append(s.someClients(rng), nodes[1])
		duration = longOutage/3 + durationBelow(rng, longOutage/2)
	}
	s.cluster.Net.Partition(victim, others)
	sleepFor(ctx, duration)
	s.reconnect(victim, others)
}

// disturbHandover partitions most nodes that are about to take slots, and lets requests pile up meanwhile.
func (s *swarm) disturbHandover(node string) {
	if s.disturbers.ctx.Err() != nil || rand.IntN(3) == 0 {
		return
	}
	s.active("failed-handovers")
	victim := []string{node}
	peers := slices.DeleteFunc(s.shuffledNodes(s.random("peers")), func(name string) bool { return name == node })
	s.cluster.Net.Partition(victim, peers)
	s.wake.Notify()
	go func() {
		sleepFor(s.disturbers.ctx, 2*time.Second)
		s.reconnect(victim, peers)
	}()
}

func (s *swarm) reconnect(a, b []string) {
	forEachLink(a, b, s.cluster.Net.Unblock)
	forEachLink(b, a, s.cluster.Net.Unblock)
}

// loseResponses makes clients retry requests that were executed, often after the history or the dedupe records are gone.
func (s *swarm) loseResponses(ctx context.Context, rng *rand.Rand) {
	if !sleepFor(ctx, durationBelow(rng, 4*time.Second)) {
		return
	}
	defer s.activeSince("lost-responses", time.Now())
	nodes := s.shuffledNodes(rng)
	hosts := slices.DeleteFunc(s.someClients(rng), func(host string) bool { return host == adminHost })
	s.wake.Notify()
	sleepFor(ctx, durationBelow(rng, 4*s.config.Latency))
	forEachLink(nodes, hosts, s.cluster.Net.Block)

	sleepFor(ctx, s.scaled(100*time.Millisecond))
	switch {
	case rng.IntN(2) == 0:
		sleepFor(ctx, s.config.Retention.Dedupe+3*time.Second)
	case rng.IntN(3) > 0:
		_, _ = s.admin.Admin().Compact(s.deadline(time.Second), client.Compaction{}) // other faults may prevent it
	}
	forEachLink(nodes, hosts, s.cluster.Net.ResetConns)
	forEachLink(nodes, hosts, s.cluster.Net.Unblock)
}

// varyLatencies slows some links between nodes for a while, so that news through a client overtakes news from a peer.
func (s *swarm) varyLatencies(ctx context.Context, rng *rand.Rand) {
	defer s.activeSince("uneven-links", time.Now())
	nodes := s.shuffledNodes(rng)
	forEachLink(nodes, nodes, func(from, to string) {
		if from != to && rng.IntN(3) == 0 {
			s.cluster.Net.SetLatency(from, to, s.config.Latency+durationBelow(rng, maxSlowTime))
		}
	})
	sleepFor(ctx, durationBelow(rng, 3*time.Second))
	forEachLink(nodes, nodes, func(from, to string) { s.cluster.Net.SetLatency(from, to, s.config.Latency) })
}

// transferLeaders has a node give up its leaderships during a burst. Coordinators then change while they wait for turns.
func (s *swarm) transferLeaders(ctx context.Context, rng *rand.Rand) {
	if !sleepFor(ctx, time.Second+durationBelow(rng, 2*time.Second)) {
		return
	}
	s.shared.registers.StartBurst()
	sleepFor(ctx, durationBelow(rng, s.shared.registers.BurstLength))
	defer s.activeSince("leader-transfers", time.Now())

	if nodes := s.nodes.list(); len(nodes) > 0 {
		_ = shardNodeOf(nodes[rng.IntN(len(nodes))]).HandOverLeadership(ctx) // it may fail during other faults
	}
}
