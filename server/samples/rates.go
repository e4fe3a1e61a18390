package samples

import (
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// rateTicks is how many ticks a current rate covers. A sample is too long for that: it shows a burst late, and splits it in two.
const rateTicks = 2

// requestTotals are the totals of the metrics that have a current rate.
type requestTotals struct {
	at     time.Time
	byName map[string]float64
}

// countRequests notes the totals of this tick.
func (r *Recorder) countRequests() {
	families := gatherByName(r.sources.Requests)
	totals := requestTotals{at: time.Now(), byName: map[string]float64{}}
	for i := range recordedMetrics {
		if metric := &recordedMetrics[i]; metric.hasRate {
			var total [1]float64
			metric.addValues(families, total[:])
			totals.byName[metric.name] = total[0]
		}
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.recentTotals = append(r.recentTotals[max(0, len(r.recentTotals)-rateTicks):], totals)
}

// addRates sets the current rates, once there are two ticks. The caller holds mu.
func (r *Recorder) addRates(out *kvdpb.GetSamplesResponse) {
	if len(r.recentTotals) < 2 {
		return
	}
	first, last := r.recentTotals[0], r.recentTotals[len(r.recentTotals)-1]
	window := last.at.Sub(first.at)
	out.RateWindowMs = uint64(window.Milliseconds())
	for name, total := range last.byName {
		out.Rates = append(out.Rates, &kvdpb.Rate{Figure: name, PerSecond: (total - first.byName[name]) / window.Seconds()})
	}
}
