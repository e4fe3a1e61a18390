package main

import "testing"

// TestToolReports: the tool's output has a summary for reads and one for writes, each followed by its errors.
func TestToolReports(t *testing.T) {
	const text = `bench with linearizable range
Total Read Ops: 60
Details:
Summary:
  Total:	0.5 secs.
  Slowest:	0.2 secs.
  Requests/sec:	120

Response time histogram:
  0.0010 [1]	|
  0.0020 [59]	|∎∎∎∎

Latency distribution:
  50% in 0.002 secs.
  99% in 0.1 secs.
  99.9% in 0.2 secs.

Total Write Ops: 40
Details:
Summary:
  Total:	0.5 secs.
  Requests/sec:	76

Latency distribution:
  50% in 0.003 secs.
  99% in 0.05 secs.

Error distribution:
  [2]	etcdserver: too many requests
`

	reports := toolReports(text)
	if len(reports) != 2 {
		t.Fatalf("%d reports: %+v", len(reports), reports)
	}
	if r := reports[0]; r.Ops != 60 || r.Errors != 0 || r.Latency.P50 != 2000 || r.Latency.P99 != 100_000 {
		t.Errorf("reads: %+v", r)
	}
	if r := reports[1]; r.Ops != 38 || r.Errors != 2 || len(r.ErrorSamples) != 1 || r.ErrorSamples[0] != "etcdserver: too many requests" {
		t.Errorf("writes: %+v", r)
	}
	if r := addReports(reports[1], reports[0]); r.Ops != 98 || r.OpsPerSecond != 196 || r.Errors != 2 || r.Latency.P50 != 3000 || r.Latency.P99 != 100_000 {
		t.Errorf("combined: %+v", r)
	}
}
