package store

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics are the metrics of all stores of a node, by shard. A nil *Metrics is valid and records nothing.
type Metrics struct {
	checkpointSeconds *prometheus.HistogramVec
	checkpointKeys    *prometheus.CounterVec
	checkpointBytes   *prometheus.CounterVec
	scrubbedBytes     *prometheus.CounterVec
	failures          *prometheus.CounterVec
	stores            *collector
}

// NewMetrics registers the metrics with reg.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		checkpointSeconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "kvd_store_checkpoint_seconds",
			Help:    "Time to write a checkpoint, including fsyncs and pauses.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 16),
		}, []string{"shard"}),
		checkpointKeys: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_store_checkpoint_keys_total",
			Help: "Keys written by checkpoints.",
		}, []string{"shard"}),
		checkpointBytes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_store_checkpoint_bytes_total",
			Help: "Bytes written to the data file by checkpoints.",
		}, []string{"shard"}),
		scrubbedBytes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_store_scrubbed_bytes_total",
			Help: "Bytes of the data file read by the background scrub.",
		}, []string{"shard"}),
		failures: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_store_failures_total",
			Help: "Stores that stopped because of a disk error or corruption.",
		}, []string{"shard"}),
		stores: newCollector(),
	}

	reg.MustRegister(m.checkpointSeconds, m.checkpointKeys, m.checkpointBytes, m.scrubbedBytes, m.failures, m.stores)
	return m
}

func (s *Store) shardLabel() string { return strconv.FormatUint(uint64(s.config.Shard), 10) }

func (m *Metrics) addStore(s *Store) {
	if m != nil {
		m.stores.add(s)
	}
}

func (m *Metrics) removeStore(s *Store) {
	if m != nil {
		m.stores.remove(s)
	}
}

func (m *Metrics) countFailure(s *Store) {
	if m != nil {
		m.failures.WithLabelValues(s.shardLabel()).Inc()
	}
}

func (m *Metrics) countScrubbed(s *Store, bytes int64) {
	if m != nil {
		m.scrubbedBytes.WithLabelValues(s.shardLabel()).Add(float64(bytes))
	}
}

func (m *Metrics) recordCheckpoint(s *Store, elapsed time.Duration, keys int, bytes int64) {
	if m != nil {
		m.checkpointSeconds.WithLabelValues(s.shardLabel()).Observe(elapsed.Seconds())
		m.checkpointKeys.WithLabelValues(s.shardLabel()).Add(float64(keys))
		m.checkpointBytes.WithLabelValues(s.shardLabel()).Add(float64(bytes))
	}
}
