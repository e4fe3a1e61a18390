package transport

import (
	"github.com/prometheus/client_golang/prometheus"
)

// Metrics are the counters of one node's transport.
type Metrics struct {
	sentFrames         *prometheus.CounterVec // by class
	sentBytes          *prometheus.CounterVec
	receivedFrames     *prometheus.CounterVec
	receivedBytes      *prometheus.CounterVec
	writes             *prometheus.CounterVec // write calls on the connection
	connects           *prometheus.CounterVec // by peer and outcome
	connected          *prometheus.GaugeVec   // by peer: open outgoing connections
	beats              prometheus.Histogram   // heartbeats in one message
	quorumCheckSeconds prometheus.Histogram   // quorum checks that succeeded
	quorumChecks       *prometheus.CounterVec // by outcome
	rejections         *prometheus.CounterVec // handshakes rejected here, by reason
}

// NewMetrics creates the metrics and registers them with reg, which may be nil.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}

	m := &Metrics{
		sentFrames:     counter("kvd_peer_sent_messages_total", "Messages sent to other nodes.", "lane"),
		sentBytes:      counter("kvd_peer_sent_bytes_total", "Bytes sent to other nodes.", "lane"),
		receivedFrames: counter("kvd_peer_received_messages_total", "Messages received from other nodes.", "lane"),
		receivedBytes:  counter("kvd_peer_received_bytes_total", "Bytes received from other nodes.", "lane"),
		writes:         counter("kvd_peer_writes_total", "Writes to peer connections; each carries one or more messages.", "lane"),
		connects:       counter("kvd_peer_connects_total", "Attempts to connect to a node.", "peer", "outcome"),
		connected: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "kvd_peer_connections",
			Help: "Open connections to a node.",
		}, []string{"peer"}),
		beats: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_peer_heartbeats_per_message",
			Help:    "Raft group heartbeats and quorum checks per coalesced message.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 10),
		}),
		quorumCheckSeconds: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_peer_read_round_seconds",
			Help:    "Time to confirm leadership for reads.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 2, 14),
		}),
		quorumChecks: counter("kvd_peer_read_rounds_total", "Quorum checks by outcome.", "outcome"),
		rejections:   counter("kvd_peer_refused_connections_total", "Peer connections rejected during the handshake.", "reason"),
	}

	if reg != nil {
		reg.MustRegister(m.sentFrames, m.sentBytes, m.receivedFrames, m.receivedBytes, m.writes,
			m.connects, m.connected, m.beats, m.quorumCheckSeconds, m.quorumChecks, m.rejections)
	}
	return m
}

// classMetrics are the counters of one class, looked up once per connection.
type classMetrics struct {
	sentFrames     prometheus.Counter
	sentBytes      prometheus.Counter
	receivedFrames prometheus.Counter
	receivedBytes  prometheus.Counter
	writes         prometheus.Counter
}

func (m *Metrics) class(class connClass) classMetrics {
	name := class.String()
	return classMetrics{
		sentFrames:     m.sentFrames.WithLabelValues(name),
		sentBytes:      m.sentBytes.WithLabelValues(name),
		receivedFrames: m.receivedFrames.WithLabelValues(name),
		receivedBytes:  m.receivedBytes.WithLabelValues(name),
		writes:         m.writes.WithLabelValues(name),
	}
}
