package diagnostics

import (
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// nodeSamples are the samples of one node.
type nodeSamples client.NodeMetrics

// oldestAge returns the age of the oldest sample.
func (n *nodeSamples) oldestAge() time.Duration {
	if len(n.Figures) == 0 || len(n.Figures[0].Values) == 0 {
		return 0
	}
	return time.Duration(len(n.Figures[0].Values)-1)*n.Every + n.Age
}

// lastValue returns the newest value of a metric, or 0 if it is missing.
func (n *nodeSamples) lastValue(metric string) float64 {
	for _, f := range n.Figures {
		if f.Name != metric || len(f.Values) == 0 {
			continue
		}
		if last := float64(f.Values[len(f.Values)-1]); !math.IsNaN(last) {
			return last
		}
	}
	return 0
}

// lastValues returns the suffix of values that covers the last d.
func (n *nodeSamples) lastValues(d time.Duration, values []float32) []float32 {
	if n.Every <= 0 {
		return nil
	}
	count := int(d / n.Every)
	return values[max(0, len(values)-count):]
}

// sumOfIncreases returns the total increase of a counter in the last d.
func (n *nodeSamples) sumOfIncreases(metric string, d time.Duration) (sum float64) {
	for _, f := range n.Figures {
		if f.Name == metric {
			sum += sumValues(n.lastValues(d, f.Values))
		}
	}
	return sum
}

// holdsThroughout reports whether every sample in the last d satisfies holds. It returns false if the samples do not cover
// d.
func (n *nodeSamples) holdsThroughout(metric string, d time.Duration, holds func(float64) bool) bool {
	for _, f := range n.Figures {
		if f.Name != metric {
			continue
		}

		last := n.lastValues(d, f.Values)
		for _, v := range last {
			if !holds(float64(v)) {
				return false
			}
		}
		return len(last) > 0 && len(last) >= int(d/n.Every)
	}
	return false
}

// overflowShare returns the fraction of a histogram's observations in the last d that exceeded its largest finite bound,
// or NaN if there were no observations.
func (n *nodeSamples) overflowShare(metric string, d time.Duration) float64 {
	overflow, total := 0.0, 0.0
	for _, f := range n.Figures {
		if f.Name != metric {
			continue
		}
		count := sumValues(n.lastValues(d, f.Values))
		total += count
		if math.IsInf(f.UpTo, 1) {
			overflow = count
		}
	}
	return overflow / total
}

// meanAppendSeconds returns the mean log append latency in the newest sample with writes, or NaN if there were no recent
// writes. With a longer window, the many earlier fast writes would hide a disk that has just become slow.
func (n *nodeSamples) meanAppendSeconds() float64 {
	var sums, counts []float32
	for _, f := range n.Figures {
		switch f.Name {
		case appendSecondsMetric:
			sums = n.lastValues(recentPeriod, f.Values)
		case appendCountMetric:
			counts = n.lastValues(recentPeriod, f.Values)
		}
	}

	for i, count := range slices.Backward(counts) {
		if count > 0 && i < len(sums) {
			return float64(sums[i] / count)
		}
	}
	return math.NaN()
}

func sumValues(values []float32) (sum float64) {
	for _, v := range values {
		if !math.IsNaN(float64(v)) {
			sum += float64(v)
		}
	}
	return sum
}

type bucket struct {
	upperBound float64
	count      float64
}

// buckets are a histogram, sorted by bound. The buckets of several nodes can be added, but percentiles cannot.
type buckets []bucket

// quantile interpolates within a bucket, as Prometheus does. In the last, unbounded bucket it returns the highest finite
// bound. It returns NaN if the histogram is empty.
func (b buckets) quantile(q float64) float64 {
	total := 0.0
	for _, x := range b {
		total += x.count
	}
	if total == 0 {
		return math.NaN()
	}

	rank := q * total
	lowerBound := 0.0
	for _, x := range b {
		if x.count > 0 && rank <= x.count {
			if math.IsInf(x.upperBound, 1) {
				return lowerBound
			}
			return lowerBound + (x.upperBound-lowerBound)*rank/x.count
		}
		rank -= x.count
		if !math.IsInf(x.upperBound, 1) {
			lowerBound = x.upperBound
		}
	}
	return lowerBound
}
