package samples

import (
	"math"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// Interval is the time between two samples, and MaxSamples is how many are kept, which is enough for an hour.
	Interval   = 10 * time.Second
	MaxSamples = 360
	// silenceCheckInterval is how often a recorder checks which other nodes are unreachable.
	silenceCheckInterval = time.Second
)

// Recorder records a node's own metrics.
type Recorder struct {
	metrics          prometheus.Gatherer
	unreachableNodes func() []string
	start            time.Time

	mu             sync.Mutex // guards the fields below
	lastNumber     int        // number of the last sample since start; -1: there is none
	lastTime       time.Time  // time of the last sample
	sampleRing     [MaxSamples][]float32
	previousTotals []float64 // totals at the last sample; nil: unknown
	silences       silences
}

// New returns a recorder of metrics. unreachable returns the nodes from which this one receives nothing.
func New(metrics prometheus.Gatherer, unreachable func() []string) *Recorder {
	return &Recorder{metrics: metrics, unreachableNodes: unreachable, start: time.Now(), lastNumber: -1}
}

// Run takes samples until stop is closed.
func (r *Recorder) Run(stop <-chan struct{}) {
	tick := time.NewTicker(silenceCheckInterval)
	defer tick.Stop()
	for r.sample(); ; {
		select {
		case <-tick.C:
			r.checkSilences()
			// This needs no lock, because only sample changes lastNumber.
			if time.Since(r.start) >= time.Duration(r.lastNumber+1)*Interval {
				r.sample()
			}
		case <-stop:
			return
		}
	}
}

func (r *Recorder) checkSilences() {
	unreachable := r.unreachableNodes()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.silences.update(unreachable, time.Now())
}

// sample takes a sample. If the process was stopped for a while, the samples of that time are missing.
func (r *Recorder) sample() {
	families, _ := r.metrics.Gather() // even with an error, it returns all metrics that it could get
	byName := make(map[string]*dto.MetricFamily, len(families))
	for _, f := range families {
		byName[f.GetName()] = f
	}

	values := make([]float64, valuesPerSample)
	for i, offset := 0, 0; i < len(recordedMetrics); i++ {
		f := &recordedMetrics[i]
		f.addValues(byName, values[offset:offset+f.valueCount()])
		offset += f.valueCount()
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.lastTime = time.Now()
	number := int(r.lastTime.Sub(r.start) / Interval)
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
	for i, offset := 0, 0; i < len(recordedMetrics); i++ {
		for end := offset + recordedMetrics[i].valueCount(); offset < end; offset++ {
			switch {
			case !recordedMetrics[i].isIncrease():
				row[offset] = float32(values[offset])
			case r.previousTotals == nil:
				row[offset] = float32(math.NaN())
			default:
				row[offset] = float32(values[offset] - r.previousTotals[offset])
			}
		}
	}

	r.sampleRing[number%MaxSamples] = row
	r.previousTotals = values
	r.lastNumber = number
}

// valuesPerSample is how many numbers a sample has.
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
	out := &kvdpb.GetSamplesResponse{StepMs: uint64(Interval.Milliseconds()), Silences: r.silences.read(time.Now())}
	if r.lastNumber < 0 {
		return out
	}

	out.AgeMs = uint64(time.Since(r.lastTime).Milliseconds())
	for i, offset := 0, 0; i < len(recordedMetrics); i++ {
		f := &recordedMetrics[i]
		if len(names) > 0 && !wanted[f.name] {
			offset += f.valueCount()
			continue
		}

		for b := range f.valueCount() {
			s := &kvdpb.Samples{Figure: f.name, Values: r.valuesAt(offset)}
			offset++
			if b < len(f.upperBounds) {
				s.Le = f.upperBounds[b]
			} else if f.kind == kindBuckets {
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
