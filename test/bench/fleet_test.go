package main

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// TestFixedRateCountsStalls: a stall delays the requests that were due meanwhile, instead of omitting them.
func TestFixedRateCountsStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var recorder fleetRecorder
		began := time.Now()
		repeatUntil(t.Context(), began.Add(10*time.Second), 1000, func(due time.Time) {
			time.Sleep(2*time.Second - time.Since(began))
			recorder.add(due, nil)
		})

		res := recorder.take(time.Since(began))
		if res.OpsPerSecond < 900 || res.OpsPerSecond > 1100 {
			t.Errorf("got %.0f requests per second, want about 1,000", res.OpsPerSecond)
		}
		if res.Latency.P99 < 1.5e6 {
			t.Errorf("got a p99 of %.0f µs, want nearly the 2 s of the stall", res.Latency.P99)
		}
	})
}

// TestFleetReportIncludesCheckpoints: the CPU time of checkpoints after the load counts against kvd.
func TestFleetReportIncludesCheckpoints(t *testing.T) {
	result := newFleetResult(fleetRows()[0], samples{
		etcdName: {{ServerCPU: 300}},
		kvdName:  {{ServerCPU: 100, DeferredCPU: 100, Checkpoints: 3, DeferredCheckpoints: 12}},
	})
	if !result.missesAim() {
		t.Errorf("ratio %v reaches the aim of %v", result.CPURatio, result.Aim)
	}

	var report strings.Builder
	if err := (options{}).printFleet(&report, []fleetResult{result}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"| 300, 200 | 1.50 ", "| 3 + 12 |"} {
		if !strings.Contains(report.String(), want) {
			t.Errorf("got %s, want %q in it", &report, want)
		}
	}
}
