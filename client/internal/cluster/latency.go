package cluster

import "time"

// An overloaded node looks like a failed one, but probes and reconnects only add to its load. So, like TCP's retransmission
// timeout, the client's timeouts for a node follow that node's recent latency.

const (
	// latencyLifetime is how long a latency estimate applies without a further response.
	latencyLifetime = idleTimeout
	// maxLatencyAttempts bounds the estimate, in units of Config.AttemptTimeout.
	maxLatencyAttempts = 10
	// waitDivisor spaces out the probes and retries of an operation: the interval is the time that it has waited so far, divided
	// by this. So backoff extends an outage by at most a fifth.
	waitDivisor = 5
)

// notableLatency returns the lowest latency that affects timeouts. Distance alone rarely explains so much.
func (c *Cluster) notableLatency() time.Duration {
	return c.cfg.AttemptTimeout * slowTicks / ticksPerAttempt
}

// observeLatency updates the latency estimate with a response. The estimate rises immediately. It falls by half,
// or faster if the node has clearly recovered.
func (n *Node) observeLatency(latency time.Duration) {
	c := n.cluster
	estimate := min(max(latency, min(n.recentLatency()/2, 8*latency)), maxLatencyAttempts*c.cfg.AttemptTimeout)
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
	n.observeLatency(time.Duration(c.tick.Load()-sentTick) * c.cfg.AttemptTimeout / ticksPerAttempt)
	if slow := n.latencyEstimate.Load() != 0; n.slowRequests.Load() != slow {
		n.slowRequests.Store(slow)
	}
}

// recentLatency returns the latency estimate, or 0 if the node is fast enough for the configured timeouts.
func (n *Node) recentLatency() time.Duration {
	latency := time.Duration(n.latencyEstimate.Load())
	if latency == 0 || time.Since(n.cluster.started)-time.Duration(n.latencyAt.Load()) > latencyLifetime {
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

// observeMapLatency is observeLatency for a map request. That needs no disk or quorum, so a slow one indicates a busy CPU.
func (n *Node) observeMapLatency(latency time.Duration) {
	c := n.cluster
	// A fast one does not show that requests which need the disk have recovered.
	if !n.slowRequests.Load() || latency > n.recentLatency() {
		n.observeLatency(latency)
	}
	if latency >= c.notableLatency() {
		n.busyUntil.Store(int64(time.Since(c.started) + min(3*latency, c.MaxAttemptTimeout())))
	}
}

// isBusy reports whether the node has returned the map so slowly and so recently that another request is not worth the load.
func (n *Node) isBusy() bool { return int64(time.Since(n.cluster.started)) < n.busyUntil.Load() }

// hasReplicaFasterThan reports whether a replica usually responds within so many ticks.
func (s *routing) hasReplicaFasterThan(ticks uint32) bool {
	for _, r := range *s.replicas.Load() {
		if r.Node.overdueTicks() <= ticks {
			return true
		}
	}
	return false
}
