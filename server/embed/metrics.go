package embed

import (
	"errors"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/server/gateway"
)

// newGatewayMetrics registers the request metrics of all gateways.
func newGatewayMetrics(reg prometheus.Registerer) (gateway.Metrics, error) {
	requests := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "kvd_gateway_requests_total",
		Help: "Requests by API (http, etcd, consul, dns, zookeeper) and final outcome: ok, rejected (invalid, denied or not found), " +
			"canceled by the client, or failed (unavailable, overloaded or timed out). Excludes the dashboard's requests.",
	}, []string{"api", "outcome"})
	latencies := prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name: "kvd_gateway_request_duration_seconds",
		Help: "Request latency by API, excluding scans, streams, blocking requests and administration.",
		// From 122 us to 16 s, with a bound at the alert's threshold of 1 s.
		Buckets: prometheus.ExponentialBuckets(1.0/8192, 2, 18),
	}, []string{"api"})

	newRecorder := func(api string) gateway.Recorder {
		// The series start at zero, so that a rate includes the first failures.
		latency := latencies.WithLabelValues(api)
		counters := [...]prometheus.Counter{
			gateway.OK:       requests.WithLabelValues(api, "ok"),
			gateway.Rejected: requests.WithLabelValues(api, "rejected"),
			gateway.Canceled: requests.WithLabelValues(api, "canceled"),
			gateway.Failed:   requests.WithLabelValues(api, "failed"),
		}
		return func(outcome gateway.Outcome, start time.Time, timed bool) {
			counters[outcome].Inc()
			if timed {
				latency.Observe(time.Since(start).Seconds())
			}
		}
	}
	return newRecorder, errors.Join(reg.Register(requests), reg.Register(latencies))
}
