package hlc

import "github.com/prometheus/client_golang/prometheus"

// Metrics are a clock's instruments.
type Metrics struct {
	offset   prometheus.Gauge
	trusted  prometheus.Gauge
	rejected prometheus.Counter
}

// NewMetrics registers the instruments of a node's clock.
func NewMetrics(reg prometheus.Registerer) *Metrics {
	m := &Metrics{
		offset: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_clock_offset_seconds",
			Help: "This node's wall clock minus the median of its peers'.",
		}),
		trusted: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "kvd_clock_trusted",
			Help: "1 while revisions follow this node's wall clock; 0 while the clock is ignored because of excessive skew.",
		}),
		rejected: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_clock_refused_revisions_total",
			Help: "Client-supplied revisions rejected for being too far in the future.",
		}),
	}
	m.trusted.Set(1)
	reg.MustRegister(m.offset, m.trusted, m.rejected)
	return m
}
