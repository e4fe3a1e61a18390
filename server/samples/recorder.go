package samples

import (
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A sample is a flat row with the values of all recordedMetrics, in their order: one per metric, or one per bucket of a
// histogram. Sample n is the one taken n intervals after the start, and is stored at sampleRing[n%MaxSamples].
//
// Counters are stored as the increase since the previous sample, and NaN means unknown:
//
//	sample   0     1     2          3     4
//	total    100   130   (missed)   190   200
//	stored   NaN   30    no row     NaN   10

const (
	// Interval is the time between two samples, and MaxSamples is how many are kept, which is enough for an hour.
	Interval   = 10 * time.Second
	MaxSamples = 360
	// tickInterval is how often a recorder counts requests, and checks which other nodes are unreachable.
	tickInterval = time.Second
)

// Sources are what a recorder reads.
type Sources struct {
	Metrics prometheus.Gatherer
	// Requests has only the metrics behind reads and writes, so that it is cheap to gather at every tick.
	Requests prometheus.Gatherer
	// Unreachable returns the nodes that this one no longer hears from.
	Unreachable func() []string
}

// Recorder records a node's own metrics.
type Recorder struct {
	sources Sources
	start   time.Time

	mu             sync.Mutex // guards the fields below
	lastNumber     int        // sequence number of the last sample, or -1 before the first
	lastTime       time.Time  // time of the last sample
	sampleRing     [MaxSamples][]float32
	previousTotals []float64             // totals at the last sample, or nil if unknown
	worstShards    []*kvdpb.ObjectSample // of the last sample
	recentTotals   []requestTotals       // of the last ticks, oldest first
	outages        outages
}

// New returns a recorder that has no samples until it runs.
func New(sources Sources) *Recorder {
	return &Recorder{sources: sources, start: time.Now(), lastNumber: -1}
}

// Run takes samples until stop is closed.
func (r *Recorder) Run(stop <-chan struct{}) {
	tick := time.NewTicker(tickInterval)
	defer tick.Stop()

	r.sample()
	for {
		select {
		case <-tick.C:
			r.checkOutages()
			r.countRequests()
			// This needs no lock, because only sample changes lastNumber.
			if time.Since(r.start) >= time.Duration(r.lastNumber+1)*Interval {
				r.sample()
			}
		case <-stop:
			return
		}
	}
}

func (r *Recorder) checkOutages() {
	unreachable := r.sources.Unreachable()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.outages.update(unreachable, time.Now())
}

func gatherByName(metrics prometheus.Gatherer) map[string]*dto.MetricFamily {
	// Gather returns as many metrics as it can, even on error.
	families, _ := metrics.Gather()
	byName := make(map[string]*dto.MetricFamily, len(families))
	for _, f := range families {
		byName[f.GetName()] = f
	}
	return byName
}

// rowOf returns the values of recordedMetrics as one row. Counters are totals, not yet increases.
func rowOf(byName map[string]*dto.MetricFamily) []float64 {
	values := make([]float64, valuesPerSample)
	offset := 0
	for i := range recordedMetrics {
		metric := &recordedMetrics[i]
		metric.addValues(byName, values[offset:offset+metric.valueCount()])
		offset += metric.valueCount()
	}
	return values
}

// sample takes a sample. If the process was stopped for a while, the samples of that time are missing.
func (r *Recorder) sample() {
	families := gatherByName(r.sources.Metrics)
	values := rowOf(families)

	r.mu.Lock()
	defer r.mu.Unlock()

	r.lastTime = time.Now()
	number := int(r.lastTime.Sub(r.start) / Interval)
	// After a gap, increases are unknown, and the skipped ring entries are stale.
	if number != r.lastNumber+1 {
		r.previousTotals = nil
	}
	for missed := max(r.lastNumber+1, number-MaxSamples); missed < number; missed++ {
		r.sampleRing[missed%MaxSamples] = nil
	}

	row := r.sampleRing[number%MaxSamples]
	if row == nil {
		row = make([]float32, valuesPerSample)
	}
	offset := 0
	for i := range recordedMetrics {
		for range recordedMetrics[i].valueCount() {
			switch {
			case !recordedMetrics[i].isIncrease():
				row[offset] = float32(values[offset])
			case r.previousTotals == nil:
				row[offset] = float32(math.NaN())
			default:
				row[offset] = float32(values[offset] - r.previousTotals[offset])
			}
			offset++
		}
	}

	r.sampleRing[number%MaxSamples] = row
	r.previousTotals = values
	r.worstShards = findWorstShards(families)
	r.lastNumber = number
}

// valuesPerSample is the number of values in a sample.
var valuesPerSample = func() (n int) {
	for i := range recordedMetrics {
		n += recordedMetrics[i].valueCount()
	}
	return n
}()

// Read returns the samples of the named metrics, or of all metrics if names is empty.
func (r *Recorder) Read(names []string) *kvdpb.GetSamplesResponse {
	wanted := make(map[string]bool, len(names))
	for _, name := range names {
		wanted[name] = true
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	out := &kvdpb.GetSamplesResponse{StepMs: uint64(Interval.Milliseconds()), Silences: r.outages.read(time.Now())}
	out.UptimeMs = uint64(time.Since(r.start).Milliseconds())
	if r.lastNumber < 0 {
		return out
	}

	out.AgeMs = uint64(time.Since(r.lastTime).Milliseconds())
	r.addRates(out)
	if len(names) == 0 {
		out.Objects = slices.Clone(r.worstShards)
	}

	offset := 0
	for i := range recordedMetrics {
		metric := &recordedMetrics[i]
		if len(names) > 0 && !wanted[metric.name] {
			offset += metric.valueCount()
			continue
		}

		for bucket := range metric.valueCount() {
			s := &kvdpb.Samples{Figure: metric.name, Values: r.valuesAt(offset)}
			offset++
			if bucket < len(metric.upperBounds) {
				s.Le = metric.upperBounds[bucket]
			} else if metric.kind == kindBuckets {
				s.Le = math.Inf(1)
			}
			out.Samples = append(out.Samples, s)
		}
	}
	return out
}

// valuesAt returns the value at an offset in each sample, oldest first.
func (r *Recorder) valuesAt(offset int) []float32 {
	first := max(0, r.lastNumber-MaxSamples+1)
	out := make([]float32, 0, r.lastNumber-first+1)
	for i := first; i <= r.lastNumber; i++ {
		v := float32(math.NaN())
		if row := r.sampleRing[i%MaxSamples]; row != nil {
			v = row[offset]
		}
		out = append(out, v)
	}
	return out
}
