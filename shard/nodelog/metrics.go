package nodelog

import (
	"maps"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics are the instruments of a node's log.
type Metrics struct {
	syncSeconds prometheus.Histogram
	syncGroups  prometheus.Histogram
	syncWrites  prometheus.Histogram
	bytes       prometheus.Counter
	moved       prometheus.Counter

	// The gauges below are computed from log at collection time.
	log      atomic.Pointer[Log]
	segments *prometheus.Desc
	needed   *prometheus.Desc
	size     *prometheus.Desc
	live     *prometheus.Desc
	oldest   *prometheus.Desc
}

// NewMetrics creates the metrics, and registers them unless reg is nil.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		syncSeconds: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_nodelog_sync_seconds",
			Help:    "Latency of writing and syncing the node log.",
			Buckets: prometheus.ExponentialBuckets(100e-6, 2, 16), // 0.1 ms to 3.3 s
		}),
		syncGroups: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_nodelog_sync_groups",
			Help:    "Raft groups per node log sync.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 8), // 1 to 128
		}),
		syncWrites: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_nodelog_sync_commits",
			Help:    "Raft group commits per node log sync.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 8),
		}),
		bytes: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_nodelog_written_bytes_total",
			Help: "Bytes written to the node log.",
		}),
		moved: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_nodelog_moved_bytes_total",
			Help: "Bytes of live entries rewritten to free old node log segments.",
		}),
		segments: prometheus.NewDesc("kvd_nodelog_segments", "Segment files in the node log.", nil, nil),
		needed:   prometheus.NewDesc("kvd_nodelog_live_segments", "Node log segments that contain live entries.", nil, nil),
		size:     prometheus.NewDesc("kvd_nodelog_bytes", "Total size of the node log's segments.", nil, nil),
		live:     prometheus.NewDesc("kvd_nodelog_live_bytes", "Bytes of live entries in the node log.", nil, nil),
		oldest: prometheus.NewDesc("kvd_nodelog_oldest_segment_bytes",
			"Bytes of entries pinning the oldest node log segment, by shard.", []string{"shard"}, nil),
	}

	if reg != nil {
		reg.MustRegister(m.syncSeconds, m.syncGroups, m.syncWrites, m.bytes, m.moved, m)
	}
	return m
}

// Describe implements prometheus.Collector.
func (m *Metrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{m.segments, m.needed, m.size, m.live, m.oldest} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (m *Metrics) Collect(ch chan<- prometheus.Metric) {
	l := m.log.Load()
	if l == nil {
		return
	}
	gauge := func(desc *prometheus.Desc, value int64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(value), labels...)
	}

	u := l.usage()
	gauge(m.segments, int64(u.segments))
	gauge(m.needed, int64(u.needed))
	gauge(m.size, u.size)
	gauge(m.live, u.live)
	for id, n := range u.oldest {
		gauge(m.oldest, n, strconv.FormatUint(uint64(id), 10))
	}
}

// usage is the disk space of a log.
type usage struct {
	segments int
	needed   int              // segments with live entries
	size     int64            // bytes written to all segments
	live     int64            // bytes of live entries
	oldest   map[uint32]int64 // bytes of live entries in the oldest segment, by shard
}

func (l *Log) usage() usage {
	l.mu.RLock()
	defer l.mu.RUnlock()

	u := usage{segments: len(l.segments), oldest: make(map[uint32]int64)}
	for i, s := range l.segments {
		if s.liveBytes > 0 {
			u.needed++
		}
		u.live += s.liveBytes
		if i < len(l.segments)-1 {
			u.size += s.lastFrameEnd
		}
	}
	u.size += l.currentEnd

	if len(l.segments) < 2 {
		return u
	}
	maps.Copy(u.oldest, l.segments[0].liveBytesByShard)
	return u
}

// observeSync records the metrics of one group commit.
func (m *Metrics) observeSync(batch []*request, bytes int, took time.Duration) {
	groups := make(map[uint32]bool, len(batch))
	for _, r := range batch {
		groups[r.shard] = true
		if r.kind == kindMoved && r.err == nil {
			m.moved.Add(float64(len(r.payload)))
		}
	}
	m.syncSeconds.Observe(took.Seconds())
	m.syncGroups.Observe(float64(len(groups)))
	m.syncWrites.Observe(float64(len(batch)))
	m.bytes.Add(float64(bytes))
}
