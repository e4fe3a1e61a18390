package cluster

import "time"

// An overloaded node looks like a failed one, but probes and reconnects only add to its load. So, like TCP's
// retransmission timeout, the client's timeouts for a node follow that node's recent latency.
//
// For example, with a Config.AttemptTimeout of 1 s, latencies below 500 ms are ignored. A response after 2 s raises the
// estimate to 2 s, so that requests are overdue only after about 6 s. Further responses after 200 ms each lower it to 1 s,
// 500 ms and 0. A single response after 10 ms clears it immediately.

const (
	// latencyLifetime is how long a latency estimate applies without a further response.
	latencyLifetime = idleTimeout
	// maxLatencyAttempts bounds the estimate, in units of Config.AttemptTimeout.
	maxLatencyAttempts = 10
	// waitDivisor spaces out an operation's probes and retries: the interval is the elapsed wait divided by waitDivisor.
	// Backoff therefore extends an outage by at most a fifth.
	waitDivisor = 5
)

// notableLatency returns the lowest latency that affects timeouts. Network round trips alone rarely take this long.
func (c *Cluster) notableLatency() time.Duration {
	return c.cfg.AttemptTimeout * slowTicks / ticksPerAttempt
}

// observeLatency updates the latency estimate with a response. The estimate rises immediately. It falls by half,
// or faster if the node has clearly recovered.
func (n *Node) observeLatency(latency time.Duration) {
	c := n.cluster
	decayed := min(n.recentLatency()/2, 8*latency)
	estimate := max(latency, decayed)
	estimate = min(estimate, maxLatencyAttempts*c.cfg.AttemptTimeout)

	switch {
	case estimate >= c.notableLatency():
		n.latencyAt.Store(int64(time.Since(c.started)))
		n.latencyEstimate.Store(int64(estimate))
	case n.latencyEstimate.Load() != 0: // a store for each response would make all cores contend for the cache line
		n.latencyEstimate.Store(0)
	}
}

// observeResponse is observeLatency for a request that was sent at a tick.
func (n *Node) observeResponse(sentTick uint32) {
	c := n.cluster
	elapsedTicks := c.tick.Load() - sentTick
	n.observeLatency(time.Duration(elapsedTicks) * c.cfg.AttemptTimeout / ticksPerAttempt)

	slow := n.latencyEstimate.Load() != 0
	if n.slowRequests.Load() != slow {
		n.slowRequests.Store(slow)
	}
}

// recentLatency returns the latency estimate, or 0 if the node is fast enough for the configured timeouts.
func (n *Node) recentLatency() time.Duration {
	latency := time.Duration(n.latencyEstimate.Load())
	if latency == 0 {
		return 0
	}
	age := time.Since(n.cluster.started) - time.Duration(n.latencyAt.Load())
	if age > latencyLifetime {
		return 0
	}
	return latency
}

// overdueTicks returns the age at which a request to the node is overdue.
func (n *Node) overdueTicks() uint32 { return max(slowTicks, n.cluster.ticks(3*n.recentLatency())) }

// probeTimeout returns how long the node may take to respond to a probe.
func (n *Node) probeTimeout() time.Duration {
	return max(n.cluster.cfg.AttemptTimeout, 3*n.recentLatency())
}

// observeMapLatency is observeLatency for map requests. They need neither disk nor quorum, so high latency indicates a
// busy CPU.
func (n *Node) observeMapLatency(latency time.Duration) {
	c := n.cluster
	// A fast map response does not imply that disk-bound requests have recovered.
	if !n.slowRequests.Load() || latency > n.recentLatency() {
		n.observeLatency(latency)
	}
	if latency >= c.notableLatency() {
		busyFor := min(3*latency, c.MaxAttemptTimeout())
		n.busyUntil.Store(int64(time.Since(c.started) + busyFor))
	}
}

// isBusy reports whether a recent map request to the node was slow, in which case another would only add load.
func (n *Node) isBusy() bool { return int64(time.Since(n.cluster.started)) < n.busyUntil.Load() }

// hasReplicaFasterThan reports whether any replica usually responds within the given number of ticks.
func (s *routing) hasReplicaFasterThan(ticks uint32) bool {
	for _, r := range *s.replicas.Load() {
		if r.Node.overdueTicks() <= ticks {
			return true
		}
	}
	return false
}
