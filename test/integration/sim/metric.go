package sim

import (
	"slices"

	dto "github.com/prometheus/client_model/go"
)

// Metric returns the sum of a node's counters and gauges with this name. If label is not empty, it includes only
// metrics that have it as the value of a label.
func (c *Cluster) Metric(node, name, label string) float64 {
	c.t.Helper()
	return sumMetric(c.gather(node), name, label)
}

func sumMetric(families []*dto.MetricFamily, name, label string) float64 {
	sum := 0.0
	for _, family := range families {
		if family.GetName() != name {
			continue
		}
		for _, m := range family.GetMetric() {
			if label == "" || slices.ContainsFunc(m.GetLabel(), func(l *dto.LabelPair) bool { return l.GetValue() == label }) {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	return sum
}

func (c *Cluster) gather(node string) []*dto.MetricFamily {
	c.t.Helper()
	families, err := c.registries[node].Gather()
	if err != nil {
		c.t.Fatal(err)
	}
	return families
}
