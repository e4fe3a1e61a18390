package fsm

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics are the metrics of all state machines of a node, by shard.
type Metrics struct {
	entries       *prometheus.CounterVec
	commands      *prometheus.CounterVec
	txns          *prometheus.CounterVec
	voidEntries   *prometheus.CounterVec
	violations    *prometheus.CounterVec
	dedupeRecords *prometheus.GaugeVec
	applySeconds  *prometheus.HistogramVec
	batchCommands *prometheus.HistogramVec
}

// NewMetrics registers the metrics.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	shard := []string{"shard"}
	m := &Metrics{
		entries: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_fsm_entries_total",
			Help: "Log entries applied, including void entries.",
		}, shard),
		commands: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_fsm_commands_total",
			Help: "Commands executed or served from a deduplication record.",
		}, shard),
		txns: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_fsm_txns_total",
			Help: "Executed transactions that this shard coordinated, by branch: then, or else if a compare failed.",
		}, []string{"shard", "branch"}),
		voidEntries: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_fsm_void_entries_total",
			Help: "Log entries that had no effect, by reason.",
		}, []string{"shard", "reason"}),
		violations: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_fsm_commit_violations_total",
			Help: "Commits of cross-shard transactions that this shard could not apply. Must be 0.",
		}, shard),
		dedupeRecords: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "kvd_fsm_dedupe_records",
			Help: "Outcomes and acknowledgements retained to deduplicate retries.",
		}, shard),
		applySeconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "kvd_fsm_apply_seconds",
			Help:    "Time to apply a batch of log entries.",
			Buckets: prometheus.ExponentialBuckets(10e-6, 3, 12),
		}, shard),
		batchCommands: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "kvd_fsm_batch_commands",
			Help:    "Commands per batch of log entries.",
			Buckets: prometheus.ExponentialBuckets(1, 4, 9),
		}, shard),
	}

	reg.MustRegister(m.entries, m.commands, m.txns, m.voidEntries, m.violations, m.dedupeRecords, m.applySeconds, m.batchCommands)
	return m
}

// shardMetrics are the metrics of one shard. The zero value is valid and records nothing.
type shardMetrics struct {
	entries       prometheus.Counter
	commands      prometheus.Counter
	txns          [2]prometheus.Counter // then, else
	voidEntries   [2]prometheus.Counter // indexed by VoidReason - 1
	violations    prometheus.Counter
	dedupeRecords prometheus.Gauge
	applySeconds  prometheus.Observer
	batchCommands prometheus.Observer
}

func (m *Metrics) forShard(id uint32) shardMetrics {
	if m == nil {
		return shardMetrics{}
	}

	label := strconv.FormatUint(uint64(id), 10)
	return shardMetrics{
		entries:  m.entries.WithLabelValues(label),
		commands: m.commands.WithLabelValues(label),
		txns:     [2]prometheus.Counter{m.txns.WithLabelValues(label, "then"), m.txns.WithLabelValues(label, "else")},
		voidEntries: [2]prometheus.Counter{
			m.voidEntries.WithLabelValues(label, VoidOtherTerm.String()),
			m.voidEntries.WithLabelValues(label, VoidOldBase.String()),
		},
		violations:    m.violations.WithLabelValues(label),
		dedupeRecords: m.dedupeRecords.WithLabelValues(label),
		applySeconds:  m.applySeconds.WithLabelValues(label),
		batchCommands: m.batchCommands.WithLabelValues(label),
	}
}

// countTxn counts a transaction under the branch that it executed.
func (m *shardMetrics) countTxn(comparesHold bool) {
	branch := 0
	if !comparesHold {
		branch = 1
	}
	if c := m.txns[branch]; c != nil {
		c.Inc()
	}
}

// batchStats are the statistics of one batch of log entries.
type batchStats struct {
	entries     int
	commands    int
	voidEntries [2]int // indexed by VoidReason - 1
	start       time.Time
}

func (m *shardMetrics) beginBatch() batchStats {
	if m.applySeconds == nil {
		return batchStats{}
	}
	return batchStats{start: time.Now()}
}

func (m *shardMetrics) endBatch(stats *batchStats, records int) {
	if m.applySeconds == nil || stats.entries == 0 {
		return
	}

	m.applySeconds.Observe(time.Since(stats.start).Seconds())
	m.batchCommands.Observe(float64(stats.commands))
	m.entries.Add(float64(stats.entries))
	m.commands.Add(float64(stats.commands))
	for i, n := range stats.voidEntries {
		if n != 0 {
			m.voidEntries[i].Add(float64(n))
		}
	}
	m.dedupeRecords.Set(float64(records))
}
