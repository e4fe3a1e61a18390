package replica

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/store"
)

// Metrics holds the metrics of a node's replicas, including those of the packages that only replicas use.
type Metrics struct {
	store *store.Metrics
	fsm   *fsm.Metrics
	txns  *twophase.Metrics

	waits           *prometheus.HistogramVec
	leaderChanges   *prometheus.CounterVec
	voidEntries     *prometheus.CounterVec
	entryCommands   *prometheus.HistogramVec
	entryBytes      *prometheus.HistogramVec
	proposalSeconds *prometheus.HistogramVec
	readSeconds     *prometheus.HistogramVec
	readFailures    *prometheus.CounterVec
	moveBytes       prometheus.Counter
	moveWait        prometheus.Histogram
}

// shardMetrics are the instruments of one shard.
type shardMetrics struct {
	label      string
	latchWait  prometheus.Observer // time that requests wait for latches
	intentWait prometheus.Observer // time that they wait for prepared transactions

	leaderChanges   prometheus.Counter
	voidEntries     prometheus.Counter
	entryCommands   prometheus.Observer
	entryBytes      prometheus.Observer
	proposalSeconds prometheus.Observer
	readSeconds     prometheus.Observer
	readFailures    prometheus.Counter
}

// NewMetrics creates the metrics and registers them with reg.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	counter := func(name, help string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{"shard"})
	}
	histogram := func(name, help string, buckets []float64) *prometheus.HistogramVec {
		opts := prometheus.HistogramOpts{Name: name, Help: help, Buckets: buckets}
		return prometheus.NewHistogramVec(opts, []string{"shard"})
	}
	seconds := prometheus.ExponentialBuckets(100e-6, 2, 16) // 100 µs to 3 s

	m := &Metrics{
		store: store.NewMetrics(reg),
		fsm:   fsm.NewMetrics(reg),
		txns:  twophase.NewMetrics(reg),

		leaderChanges: counter("kvd_shard_leaderships_total",
			"Times this node became the shard's leader."),
		voidEntries: counter("kvd_shard_reproposed_entries_total",
			"Log entries that were void when applied and were proposed again."),
		entryCommands: histogram("kvd_shard_entry_commands",
			"Commands per log entry.", prometheus.ExponentialBuckets(1, 2, 12)),
		entryBytes: histogram("kvd_shard_entry_bytes",
			"Size of a log entry.", prometheus.ExponentialBuckets(128, 4, 8)),
		proposalSeconds: histogram("kvd_shard_proposal_seconds",
			"Time from proposing an entry to its result.", seconds),
		readSeconds: histogram("kvd_shard_read_round_seconds",
			"Time to confirm leadership for a batch of linearizable reads.", seconds),
		readFailures: counter("kvd_shard_read_round_failures_total",
			"Failed quorum checks for linearizable reads."),
	}

	m.waits = prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name:    "kvd_txn_wait_seconds",
		Buckets: seconds,
		Help: "Time that blocked reads and writes spent waiting, by reason: turn (queued behind a transaction or client latch on the " +
			"same keys) or intent (blocked by a prepared transaction).",
	}, []string{"shard", "for"})
	m.moveBytes = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "kvd_move_bytes_total",
		Help: "Bytes of keys and values copied by slot moves into shards that this node leads.",
	})
	m.moveWait = prometheus.NewHistogram(prometheus.HistogramOpts{
		Name:    "kvd_move_wait_seconds",
		Buckets: seconds,
		Help:    "Time that slots were unavailable while moving to shards on this node.",
	})

	reg.MustRegister(m.moveBytes, m.moveWait, m.waits, m.leaderChanges,
		m.voidEntries, m.entryCommands, m.entryBytes, m.proposalSeconds, m.readSeconds, m.readFailures)
	return m
}

func (m *Metrics) forShard(id uint32) *shardMetrics {
	label := strconv.FormatUint(uint64(id), 10)
	return &shardMetrics{
		label:      label,
		latchWait:  m.waits.WithLabelValues(label, "turn"),
		intentWait: m.waits.WithLabelValues(label, "intent"),

		leaderChanges:   m.leaderChanges.WithLabelValues(label),
		voidEntries:     m.voidEntries.WithLabelValues(label),
		entryCommands:   m.entryCommands.WithLabelValues(label),
		entryBytes:      m.entryBytes.WithLabelValues(label),
		proposalSeconds: m.proposalSeconds.WithLabelValues(label),
		readSeconds:     m.readSeconds.WithLabelValues(label),
		readFailures:    m.readFailures.WithLabelValues(label),
	}
}
