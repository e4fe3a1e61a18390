package main

import "slices"

// summary is the median and the range of a metric over the rounds. The zero value means that it was not measured.
type summary struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// metric extracts a number from a sample.
type metric func(sample) float64

func throughput(s sample) float64     { return s.OpsPerSecond }
func latencyP50(s sample) float64     { return s.Latency.P50 }
func latencyP99(s sample) float64     { return s.Latency.P99 }
func serverCPU(s sample) float64      { return s.ServerCPU }
func deferredCPU(s sample) float64    { return s.DeferredCPU }
func totalServerCPU(s sample) float64 { return s.ServerCPU + s.DeferredCPU }
func busiestCPU(s sample) float64     { return s.BusiestCPU }
func clientCPU(s sample) float64      { return s.ClientCPU }

func summarizeRounds(rounds []sample, m metric) summary {
	if len(rounds) == 0 {
		return summary{}
	}
	values := make([]float64, len(rounds))
	for i, s := range rounds {
		values[i] = m(s)
	}
	return summary{Median: medianOf(values), Min: slices.Min(values), Max: slices.Max(values)}
}

// ratioOf divides a system's median by a reference's median. The range covers the per-round ratios, so a change in the
// speed of the host between rounds does not widen it.
func ratioOf(rounds, reference []sample, m metric) summary {
	base := summarizeRounds(reference, m)
	if len(rounds) != len(reference) || base.Min <= 0 {
		return summary{}
	}
	ratios := make([]float64, len(rounds))
	for i := range rounds {
		ratios[i] = m(rounds[i]) / m(reference[i])
	}
	return summary{Median: medianBy(rounds, m) / base.Median, Min: slices.Min(ratios), Max: slices.Max(ratios)}
}

// medianBy returns the median of a metric, or 0 without samples.
func medianBy(rounds []sample, m metric) float64 { return summarizeRounds(rounds, m).Median }

// medianOf returns the median of values, which must not be empty. It sorts them.
func medianOf(values []float64) float64 {
	slices.Sort(values)
	mid := len(values) / 2
	if len(values)%2 == 0 {
		return (values[mid-1] + values[mid]) / 2
	}
	return values[mid]
}
