package cluster

import (
	"sync/atomic"
	"time"
)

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

// nodeLatency tracks how slowly a node responds. An estimate can have two causes, which differ in what lowers it again:
//
//	the node is         estimate   slowRequests   lowered by
//	fast                0          false
//	slow to probes      above 0    false          any fast response
//	slow to requests    above 0    true           any fast response except one to a map request, which needs no disk
//
// Only the response to a request clears slowRequests, so it may outlast the estimate. In any of these states, the node may also
// be busy (see isBusy).
type nodeLatency struct {
	estimate     atomic.Int64 // nanoseconds; 0 unless notable
	estimatedAt  atomic.Int64 // in nanoseconds since Cluster.started; stored before estimate
	slowRequests atomic.Bool  // the estimate was notable after the last response to an operation
	busyUntil    atomic.Int64 // in nanoseconds since Cluster.started
}

// observe updates the estimate with a response. The estimate rises immediately. It falls by half, or faster if the node has
// clearly recovered.
func (l *nodeLatency) observe(c *Cluster, latency time.Duration) {
	decayed := min(l.recent(c)/2, 8*latency)
	estimate := max(latency, decayed)
	estimate = min(estimate, maxLatencyAttempts*c.cfg.AttemptTimeout)

	switch {
	case estimate >= c.notableLatency():
		l.estimatedAt.Store(int64(time.Since(c.started)))
		l.estimate.Store(int64(estimate))
	case l.estimate.Load() != 0: // a store for each response would make all cores contend for the cache line
		l.estimate.Store(0)
	}
}

// observeRequest is observe for an operation's request that was sent at a tick.
func (l *nodeLatency) observeRequest(c *Cluster, sentTick uint32) {
	elapsedTicks := c.tick.Load() - sentTick
	l.observe(c, time.Duration(elapsedTicks)*c.cfg.AttemptTimeout/ticksPerAttempt)

	slow := l.estimate.Load() != 0
	if l.slowRequests.Load() != slow {
		l.slowRequests.Store(slow)
	}
}

// observeMapRequest is observe for map requests. They need neither disk nor quorum, so high latency indicates a busy CPU.
func (l *nodeLatency) observeMapRequest(c *Cluster, latency time.Duration) {
	// A fast map response does not imply that disk-bound requests have recovered.
	if !l.slowRequests.Load() || latency > l.recent(c) {
		l.observe(c, latency)
	}
	if latency >= c.notableLatency() {
		busyFor := min(3*latency, c.MaxAttemptTimeout())
		l.busyUntil.Store(int64(time.Since(c.started) + busyFor))
	}
}

// recent returns the estimate, or 0 if it is older than latencyLifetime.
func (l *nodeLatency) recent(c *Cluster) time.Duration {
	latency := time.Duration(l.estimate.Load())
	if latency == 0 {
		return 0
	}
	age := time.Since(c.started) - time.Duration(l.estimatedAt.Load())
	if age > latencyLifetime {
		return 0
	}
	return latency
}

// isBusy reports whether a recent map request to the node was slow, in which case another would only add load.
func (l *nodeLatency) isBusy(c *Cluster) bool {
	return int64(time.Since(c.started)) < l.busyUntil.Load()
}

// recentLatency returns the latency estimate, or 0 if the node is fast enough for the configured timeouts.
func (n *Node) recentLatency() time.Duration { return n.latency.recent(n.cluster) }

// overdueTicks returns the age at which a request to the node is overdue.
func (n *Node) overdueTicks() uint32 { return max(slowTicks, n.cluster.ticks(3*n.recentLatency())) }

// probeTimeout returns how long the node may take to respond to a probe.
func (n *Node) probeTimeout() time.Duration {
	return max(n.cluster.cfg.AttemptTimeout, 3*n.recentLatency())
}

// hasReplicaFasterThan reports whether any replica usually responds within the given number of ticks.
func (s *routing) hasReplicaFasterThan(ticks uint32) bool {
	for _, r := range *s.replicas.Load() {
		if r.Node.overdueTicks() <= ticks {
			return true
		}
	}
	return false
}
