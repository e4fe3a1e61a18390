package grpcapi

import (
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/samples"
)

// TestEtcdCallsAreCounted: calls of etcd's clients count as activity, and are in the node's metrics.
func TestEtcdCallsAreCounted(t *testing.T) {
	m := newMetrics(prometheus.NewRegistry())
	m.measureEtcdCall(t.Context(), etcdpb.KV_Put_FullMethodName)(nil)
	if got := m.requestCount.Load(); got != 1 {
		t.Errorf("a put of an etcd client counts as %d requests", got)
	}
	if m.histogramsByMethod[etcdpb.KV_Put_FullMethodName].byCode[codes.OK].Load() == nil {
		t.Error("the duration of the put is not there")
	}
}

// TestSamplesOfCalls: the samples have the number of calls, their durations, and how many of them clients have to repeat.
func TestSamplesOfCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := prometheus.NewRegistry()
		m := newMetrics(reg)
		hour := samples.New(samples.Sources{Metrics: reg, Requests: reg, Unreachable: func() []string { return nil }})
		stop, done := make(chan struct{}), make(chan struct{})
		go func() { hour.Run(stop); close(done) }()
		defer func() { close(stop); <-done }()

		time.Sleep(samples.Interval / 2)
		busy := &kvdpb.BatchResponse{Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_OVERLOADED}}
		m.observeBatch(t.Context(), &kvdpb.BatchRequest{Gets: make([]*kvdpb.GetOp, 3), Writes: make([]*kvdpb.WriteOp, 2)}, busy, time.Millisecond)
		m.observe(t.Context(), kvdpb.KV_Range_FullMethodName, nil, time.Millisecond)
		m.observe(t.Context(), kvdpb.KV_Txn_FullMethodName, apierr.ErrStreamClosing, time.Millisecond)
		m.observe(t.Context(), kvdpb.Cluster_CheckDisk_FullMethodName, nil, time.Hour) // no client waits for it
		m.observe(t.Context(), kvdpb.Cluster_GetState_FullMethodName, status.Error(codes.DeadlineExceeded, "no quorum"), time.Second)
		time.Sleep(samples.Interval)

		got := map[string]float32{}
		for _, s := range hour.Read([]string{"reads", "writes", "seconds", "refused", "failed"}).Samples {
			got[s.Figure] += s.Values[len(s.Values)-1]
		}
		if want := (map[string]float32{"reads": 4, "writes": 3, "seconds": 3, "refused": 1, "failed": 1}); !maps.Equal(got, want) {
			t.Errorf("the hour has %v, want %v", got, want)
		}
	})
}
