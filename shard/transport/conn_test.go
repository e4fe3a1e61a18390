package transport

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestCallsShareWrites: calls that become ready together share their writes to the connection, and so do their responses. A
// lone call waits for no other.
func TestCallsShareWrites(t *testing.T) {
	// An idle processor would resume a sender as soon as it yields.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	synctest.Test(t, func(t *testing.T) {
		const calls, latency = 32, time.Millisecond
		network := memoryNetwork{memnet.New()}
		network.SetDefaultLatency(latency)
		c := stubCluster(t, network, "a", "b")
		a, b := c.open("a", nil, nil), c.open("b", nil, nil)
		defer a.Close()
		defer b.Close()

		b.Handle(7, func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
		call := func() {
			if _, err := a.Call(t.Context(), "b", 7, nil); err != nil {
				t.Error(err)
			}
		}
		writes := func(tr *Transport) float64 {
			synctest.Wait()
			var m dto.Metric
			if err := tr.cfg.Metrics.class(classFast).writes.Write(&m); err != nil {
				t.Fatal(err)
			}
			return m.GetCounter().GetValue()
		}

		call() // connects
		start := time.Now()
		call()
		if took := time.Since(start); took != 2*latency {
			t.Errorf("a lone call took %v, want one round trip of %v", took, 2*latency)
		}

		before := map[*Transport]float64{a: writes(a), b: writes(b)}
		var callers sync.WaitGroup
		for range calls {
			callers.Go(call)
		}
		callers.Wait()
		for tr, earlier := range before {
			if got := writes(tr) - earlier; got > calls/4 {
				t.Errorf("node %s took %.0f writes for %d calls, want at most %d", tr.cfg.Node, got, calls, calls/4)
			}
		}
	})
}
