package samples

import (
	"math"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestSamplesFitInMemory: the samples of an hour need at most 100 KB.
func TestSamplesFitInMemory(t *testing.T) {
	if size := valuesPerSample * MaxSamples * 4; size > 100_000 {
		t.Errorf("%d numbers take %d bytes", valuesPerSample, size)
	}
}

// valuesOf returns the values of a metric. le is the upper bound of the bucket, or 0.
func valuesOf(t *testing.T, r *kvdpb.GetSamplesResponse, figure string, le float64) []float32 {
	t.Helper()
	for _, s := range r.Samples {
		if s.Figure == figure && (s.Le == le || math.Abs(s.Le-le) < 1e-9) {
			return s.Values
		}
	}
	t.Fatalf("there is no %s up to %v in %v", figure, le, r.Samples)
	return nil
}

// TestRecordsLastHour: a recorder has the samples of the last hour. Counters are recorded as increases, and a time in
// which the process was stopped is a gap.
func TestRecordsLastHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewRegistry()
		rejected := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "kvd_connections_refused_total"}, []string{"port"})
		waits := prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: "kvd_txn_wait_seconds", Buckets: doublingBounds(100e-6, 16)}, []string{"shard"})
		var stall atomic.Int64 // how long the process stalls while it collects metrics
		queue := prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "kvd_shard_queue_bytes"}, func() float64 { time.Sleep(time.Duration(stall.Load())); return 7 })
		reg.MustRegister(rejected, waits, queue)

		r := New(Sources{Metrics: reg, Requests: prometheus.NewRegistry(), Unreachable: func() []string { return nil }})
		stop, done := make(chan struct{}), make(chan struct{})
		go func() { r.Run(stop); close(done) }()
		defer func() { close(stop); <-done }()
		time.Sleep(Interval / 2)
		for range 2 * MaxSamples {
			rejected.WithLabelValues("client").Add(2)
			rejected.WithLabelValues("http").Inc()
			waits.WithLabelValues("1").Observe(0.01)
			waits.WithLabelValues("2").Observe(2)
			time.Sleep(Interval)
		}
		synctest.Wait()

		got := r.Read(nil)
		three := slices.Repeat([]float32{3}, MaxSamples)
		if v := valuesOf(t, got, "kvd_connections_refused_total", 0); !slices.Equal(v, three) {
			t.Errorf("a counter has %d samples %v", len(v), v)
		}
		for _, le := range []float64{0.8192, math.Inf(1)} {
			if v := valuesOf(t, got, "kvd_txn_wait_seconds", le); len(v) != MaxSamples || v[0] != 1 || v[MaxSamples-1] != 1 {
				t.Errorf("the bucket up to %v has %v", le, v)
			}
		}
		if v := valuesOf(t, got, "kvd_shard_queue_bytes", 0); v[MaxSamples-1] != 7 {
			t.Errorf("a gauge has %v", v)
		}

		stall.Store(int64(3 * Interval))
		time.Sleep(Interval + tickInterval)
		stall.Store(0)
		time.Sleep(4 * Interval)
		synctest.Wait()
		v := valuesOf(t, r.Read([]string{"kvd_shard_queue_bytes"}), "kvd_shard_queue_bytes", 0)
		gaps := 0
		for _, x := range v {
			if x != x {
				gaps++
			}
		}
		if gaps != 3 || len(v) != MaxSamples || v[MaxSamples-1] != 7 {
			t.Errorf("%d samples are missing, want 3: %v", gaps, v[MaxSamples-8:])
		}
	})
}

// TestOutages: a recorder has the times in which other nodes were unreachable.
func TestOutages(t *testing.T) {
	var s outages
	now := time.Now()
	note := func(unreachable ...string) {
		s.update(unreachable, now)
		now = now.Add(time.Minute)
	}

	note()
	note("n2")
	note()
	note("n2")
	got := s.read(now)
	if len(got) != 2 || got[0].Node != "n2" || got[0].BeganMs != 180_000 || got[0].EndedMs != 120_000 || got[1].BeganMs != 60_000 || got[1].EndedMs != 0 {
		t.Errorf("the outages are %v", got)
	}

	for range 10 * maxOutages {
		note("n2")
		note()
	}
	if len(s.ended) > maxOutages {
		t.Errorf("%d outages are kept", len(s.ended))
	}

	now = now.Add(MaxSamples * Interval)
	note()
	if len(s.ended) != 0 {
		t.Errorf("after an hour there are still %v", s.ended)
	}
}

// TestCurrentValues: a burst shows its true rate within three seconds, and is gone as soon. A sample names its worst shard.
func TestCurrentValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewRegistry()
		writes := prometheus.NewHistogram(prometheus.HistogramOpts{Name: "kvd_batch_writes"})
		staleness := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "kvd_shard_staleness_seconds"}, []string{"shard"})
		reg.MustRegister(writes, staleness)
		staleness.WithLabelValues("1").Set(1)
		staleness.WithLabelValues("2").Set(30)
		staleness.WithLabelValues("3").Set(2)

		r := New(Sources{Metrics: reg, Requests: reg, Unreachable: func() []string { return nil }})
		stop, done := make(chan struct{}), make(chan struct{})
		go func() { r.Run(stop); close(done) }()
		defer func() { close(stop); <-done }()
		wantRate := func(want float64) {
			t.Helper()
			rates := r.Read(nil).Rates
			if !slices.ContainsFunc(rates, func(rate *kvdpb.Rate) bool { return rate.Figure == "writes" && rate.PerSecond == want }) {
				t.Errorf("got the rates %v, want %v writes/s", rates, want)
			}
		}

		time.Sleep(4550 * time.Millisecond)
		for range 30 {
			writes.Observe(30)
			time.Sleep(100 * time.Millisecond)
		}
		wantRate(300)
		time.Sleep(3 * time.Second)
		wantRate(0)

		if got := r.Read(nil).Objects; len(got) != 1 || string(got[0].Name) != "2" || got[0].Value != 30 {
			t.Errorf("got the objects %v, want shard 2", got)
		}
	})
}
