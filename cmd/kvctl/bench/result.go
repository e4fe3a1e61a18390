package bench

import (
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// Range and precision of the histogram, in nanoseconds.
const (
	minRecordedNanos = int64(500)
	maxRecordedNanos = int64(10 * time.Minute)
	histogramDigits  = 3
)

// maxErrorKinds limits the number of distinct errors in a Result.
const maxErrorKinds = 5

// Result summarizes a run.
type Result struct {
	Operation string `json:"operation"`
	Clients   int    `json:"clients"`
	// Ops and Errors count the successful and failed operations.
	Ops          int64   `json:"ops"`
	Errors       int64   `json:"errors"`
	Seconds      float64 `json:"seconds"`
	OpsPerSecond float64 `json:"ops_per_second"`
	// Latency covers only successful operations.
	Latency Latency `json:"latency_us"`
	// Misses counts gets of nonexistent keys. They are included in Ops.
	Misses int64 `json:"misses,omitempty"`
	// ErrorSamples holds up to maxErrorKinds distinct error messages.
	ErrorSamples []string `json:"error_samples,omitempty"`
	// LastError is the error of the last operation that failed, or nil.
	LastError error `json:"-"`
}

// Latency is a latency distribution in microseconds.
type Latency struct {
	Mean float64 `json:"mean"`
	P50  float64 `json:"p50"`
	P90  float64 `json:"p90"`
	P99  float64 `json:"p99"`
	P999 float64 `json:"p999"`
	Max  float64 `json:"max"`
}

// recorder collects the measurements of all clients in a run.
type recorder struct {
	mu        sync.Mutex // guards all below
	histogram *hdrhistogram.Histogram
	ops       int64
	errors    int64
	misses    int64
	samples   []string
	lastError error
}

func newRecorder() *recorder {
	return &recorder{histogram: hdrhistogram.New(minRecordedNanos, maxRecordedNanos, histogramDigits)}
}

// add adds the measurements of a client.
func (r *recorder) add(latencies []time.Duration, misses int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, d := range latencies {
		nanos := min(max(int64(d), minRecordedNanos), maxRecordedNanos)
		_ = r.histogram.RecordValue(nanos) // cannot fail for a value in range
	}
	r.ops += int64(len(latencies))
	r.misses += misses
}

func (r *recorder) addError(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.errors++
	r.lastError = err
	if len(r.samples) >= maxErrorKinds {
		return
	}

	text := err.Error()
	for _, s := range r.samples {
		if s == text {
			return
		}
	}
	r.samples = append(r.samples, text)
}

func (r *recorder) counts() (ops, errors int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ops, r.errors
}

func (r *recorder) summarize(cfg Config, elapsed time.Duration) Result {
	r.mu.Lock()
	defer r.mu.Unlock()

	latencyAt := func(percentile float64) float64 {
		return micros(float64(r.histogram.ValueAtPercentile(percentile)))
	}
	res := Result{
		Operation:    cfg.Operation,
		Clients:      cfg.Clients,
		Ops:          r.ops,
		Errors:       r.errors,
		Misses:       r.misses,
		ErrorSamples: r.samples,
		LastError:    r.lastError,
		Seconds:      math.Round(elapsed.Seconds()*1e3) / 1e3,
	}

	if elapsed > 0 {
		res.OpsPerSecond = math.Round(float64(r.ops)/elapsed.Seconds()*10) / 10
	}
	if r.ops > 0 {
		res.Latency = Latency{
			Mean: micros(r.histogram.Mean()),
			P50:  latencyAt(50),
			P90:  latencyAt(90),
			P99:  latencyAt(99),
			P999: latencyAt(99.9),
			Max:  micros(float64(r.histogram.Max())),
		}
	}
	return res
}

// micros converts nanoseconds to microseconds, rounded to one decimal place.
func micros(ns float64) float64 { return math.Round(ns/100) / 10 }

// String returns the result in a few lines of text.
func (r Result) String() string {
	formatMicros := func(v float64) string {
		d := time.Duration(v * float64(time.Microsecond))
		switch {
		case d >= 10*time.Second:
			return d.Round(time.Millisecond).String()
		case d >= time.Millisecond:
			return d.Round(10 * time.Microsecond).String()
		default:
			return d.Round(100 * time.Nanosecond).String()
		}
	}

	s := fmt.Sprintf("%s  clients %d  ops %d  errors %d  in %.1f s\n", r.Operation, r.Clients, r.Ops, r.Errors, r.Seconds)
	s += fmt.Sprintf("throughput  %.0f ops/s\n", r.OpsPerSecond)
	s += fmt.Sprintf("latency     mean %s  p50 %s  p90 %s  p99 %s  p99.9 %s  max %s\n",
		formatMicros(r.Latency.Mean), formatMicros(r.Latency.P50), formatMicros(r.Latency.P90),
		formatMicros(r.Latency.P99), formatMicros(r.Latency.P999), formatMicros(r.Latency.Max))

	if r.Misses > 0 {
		s += fmt.Sprintf("misses      %d gets found no key\n", r.Misses)
	}
	for _, sample := range r.ErrorSamples {
		s += fmt.Sprintf("error       %s\n", sample)
	}
	return s
}
