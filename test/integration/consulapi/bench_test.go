package consulapi

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
)

// BenchmarkHeartbeats measures the heartbeats of 10,000 services, and how many log entries they cause.
func BenchmarkHeartbeats(b *testing.B) {
	const services, callers = 10_000, 64
	a := startAgent(b)
	transport := &http.Transport{MaxIdleConnsPerHost: callers}
	defer transport.CloseIdleConnections()
	a.transport = transport

	runAll := func(n int, do func(ctx context.Context, i int) (response, error)) {
		var work sync.WaitGroup
		for c := range callers {
			work.Go(func() {
				for i := c; i < n; i += callers {
					if got, err := do(b.Context(), i); err != nil || got.StatusCode != http.StatusOK {
						b.Error(got.body, err)
						return
					}
				}
			})
		}
		work.Wait()
	}

	runAll(services, func(ctx context.Context, i int) (response, error) {
		return a.tryCall(ctx, http.MethodPut, "/agent/service/register", fmt.Sprintf(`{"Name":"s%d","Check":{"TTL":"5m","Status":"passing"}}`, i))
	})

	before := a.Replica("{consul/dc1}").Applied
	b.ResetTimer()
	runAll(b.N, func(ctx context.Context, i int) (response, error) {
		return a.tryCall(ctx, http.MethodPut, fmt.Sprintf("/agent/check/pass/service:s%d", i%services), "")
	})
	b.StopTimer()
	b.ReportMetric(float64(a.Replica("{consul/dc1}").Applied-before), "entries")
}
