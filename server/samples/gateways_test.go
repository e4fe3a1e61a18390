package samples

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

// The failures of an API include neither its other outcomes nor other APIs.
func TestGatewayFailures(t *testing.T) {
	requests := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "kvd_gateway_requests_total"}, []string{"api", "outcome"})
	requests.WithLabelValues("etcd", "failed").Add(1)
	requests.WithLabelValues("etcd", "rejected").Add(2)
	requests.WithLabelValues("http", "failed").Add(4)
	reg := prometheus.NewRegistry()
	reg.MustRegister(requests)
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}

	failures, got := gatewayFailures("etcd"), make([]float64, 1)
	failures.addValues(map[string]*dto.MetricFamily{families[0].GetName(): families[0]}, got)
	if got[0] != 1 {
		t.Errorf("got %v failures, want 1", got[0])
	}
}
