package zookeeper

import (
	"sync"
	"time"

	"github.com/kvd-io/kvd/server/gateway"
)

// traffic counts the requests of a connection. It is safe for concurrent use.
type traffic struct {
	mu     sync.Mutex // guards counts
	counts trafficCounts
}

// trafficCounts holds cumulative counters.
type trafficCounts struct {
	received  uint64 // requests
	responded uint64 // requests
	sent      uint64 // replies and events

	minLatency   time.Duration
	maxLatency   time.Duration
	totalLatency time.Duration
}

func (c *trafficCounts) add(delta trafficCounts) {
	isNewMin := c.responded == 0 || delta.minLatency < c.minLatency
	if delta.responded > 0 && isNewMin {
		c.minLatency = delta.minLatency
	}
	c.maxLatency = max(c.maxLatency, delta.maxLatency)
	c.totalLatency += delta.totalLatency
	c.received += delta.received
	c.responded += delta.responded
	c.sent += delta.sent
}

func (t *traffic) add(delta trafficCounts) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.counts.add(delta)
}

func (t *traffic) countReceived() { t.add(trafficCounts{received: 1}) }
func (t *traffic) countSent()     { t.add(trafficCounts{sent: 1}) }

func (t *traffic) countResponse(latency time.Duration) {
	t.add(trafficCounts{
		responded:    1,
		minLatency:   latency,
		maxLatency:   latency,
		totalLatency: latency,
	})
}

// outcomeOf returns the outcome of a finished request. The protocol reports a failure by closing the connection.
func (c *conn) outcomeOf(k *call) gateway.Outcome {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case k.failed, !k.replied && c.tree.ctx.Err() != nil:
		return gateway.Failed
	case !k.replied:
		return gateway.Canceled
	case k.code != 0:
		return gateway.Rejected
	}
	return gateway.OK
}

// totalTraffic sums the traffic of all connections on demand, so that their requests share no lock.
func (s *Server) totalTraffic() trafficCounts {
	s.mu.Lock()
	defer s.mu.Unlock()
	sum := s.closedTraffic
	for c := range s.conns {
		sum.add(c.traffic.totals())
	}
	return sum
}

func (t *traffic) totals() trafficCounts {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.counts
}

// outstanding returns the number of requests that await a response.
func (c trafficCounts) outstanding() uint64 { return c.received - c.responded }

// averageMillis returns the mean latency in milliseconds.
func (c trafficCounts) averageMillis() float64 {
	totalMillis := float64(c.totalLatency) / float64(time.Millisecond)
	return totalMillis / float64(max(c.responded, 1))
}
