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

// lastValue returns the newest value of a figure, or 0.
func (n *nodeSamples) lastValue(figure string) float64 {
	for _, f := range n.Figures {
		if v := f.Values; f.Name == figure && len(v) > 0 && v[len(v)-1] == v[len(v)-1] {
			return float64(v[len(v)-1])
		}
	}
	return 0
}

// lastValues returns the values of the last samples that cover a duration.
func (n *nodeSamples) lastValues(d time.Duration, values []float32) []float32 {
	if n.Every <= 0 {
		return nil
	}
	return values[max(0, len(values)-int(d/n.Every)):]
}

// sumOfIncreases returns the sum of a figure's increases within a duration.
func (n *nodeSamples) sumOfIncreases(figure string, d time.Duration) (sum float64) {
	for _, f := range n.Figures {
		if f.Name == figure {
			sum += sumValues(n.lastValues(d, f.Values))
		}
	}
	return sum
}

// holdsThroughout reports whether a condition has held in all samples of a duration.
func (n *nodeSamples) holdsThroughout(figure string, d time.Duration, holds func(float64) bool) bool {
	for _, f := range n.Figures {
		if f.Name != figure {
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

// overflowShare returns the share of a histogram's latest observations that were above its largest finite bound. NaN: there
// were no observations within d.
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

// meanAppendSeconds returns the mean duration of a write to the log in seconds, from the newest sample with writes.
// Over more samples, a disk that has just become slow would be hidden by the many quick writes before. NaN: there were
// no writes recently.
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
		if v == v { // false for NaN: the sample is missing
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

// quantile interpolates within a bucket, as Prometheus does. In the last, unbounded bucket it returns the highest
// finite bound. NaN: the histogram is empty.
func (b buckets) quantile(q float64) float64 {
	total := 0.0
	for _, x := range b {
		total += x.count
	}
	if total == 0 {
		return math.NaN()
	}

	rank, lowerBound := q*total, 0.0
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
