package grpcapi

import (
	"context"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/replica"
)

// TestRecentCallProblems: for ten seconds, a node remembers which shards had calls that failed or took over a second.
func TestRecentCallProblems(t *testing.T) {
	var b callProblems
	start := time.Unix(1_000_000, 0)
	atSecond := func(second int) time.Time { return start.Add(time.Duration(second) * time.Second) }
	b.addCalls(1, atSecond(0), 2, 10*time.Millisecond)
	b.addCalls(1, atSecond(4), 1, 3*time.Second)
	b.addCalls(2, atSecond(4), 0, 2*time.Second)

	for _, test := range []struct {
		shard   uint32
		second  int
		failed  int
		slowest time.Duration
	}{
		{1, 4, 3, 3 * time.Second}, {1, 9, 3, 3 * time.Second}, {1, 10, 1, 3 * time.Second}, {1, 14, 0, 0},
		{2, 4, 0, 2 * time.Second}, {3, 4, 0, 0},
	} {
		if failed, slowest := b.recentProblems(test.shard, atSecond(test.second)); failed != test.failed || slowest != test.slowest {
			t.Errorf("after %d s shard %d had %d calls that failed, the slowest took %v: %+v", test.second, test.shard, failed, slowest, test)
		}
	}

	b.addCalls(1, atSecond(20), 1, 0)
	if b.shards[1][0].failedCalls != 1 {
		t.Error("calls of an earlier round count once more")
	}
}

// TestSamplesIgnoreRetries: the samples count calls, and not the attempts that clients repeat.
func TestSamplesIgnoreRetries(t *testing.T) {
	var s service
	req := &kvdpb.BatchRequest{Header: &kvdpb.Header{Shard: 1}, Writes: []*kvdpb.WriteOp{{Op: &kvdpb.WriteOp_Put{Put: &kvdpb.PutOp{Key: []byte("a")}}}, {}}}
	unknown := &kvdpb.Error{Reason: kvdpb.Reason_REASON_OUTCOME_UNKNOWN}
	now := time.Now()

	for _, resp := range []*kvdpb.BatchResponse{
		{Error: unknown},
		{Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_NOT_LEADER}},
		{Writes: []*kvdpb.WriteResult{{}, {Error: unknown}}},
		{Writes: []*kvdpb.WriteResult{{}, {Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_CONDITION_FAILED}}}},
	} {
		w := &activeCall{call: new(replica.Call), shard: 1, startTime: now, callCount: 2, targetOfCall: func(i int) callTarget { return targetInBatch(req, i) }}
		s.traffic.addCall(w)
		s.endCall(w, now, countCalls(context.Background(), resp, w.callCount), func(int) int { return 0 })
	}

	calls := uint64(0)
	for _, sample := range s.traffic.report(now, nil).Samples {
		calls += sample.Calls
	}
	if failed, _ := s.callProblems.recentProblems(1, now); calls != 3 || failed != 3 {
		t.Errorf("%d calls, of which %d failed: want 3 that got a response, and 3 that failed", calls, failed)
	}
}

// TestCallProblemsOutOfOrder: a request may be recorded after another one that completed later.
func TestCallProblemsOutOfOrder(t *testing.T) {
	var problems callProblems
	now := time.Now()
	problems.addCalls(1, now, 1, 0)
	problems.addCalls(1, now.Add(-2*time.Second), 1, 0)
	if failed, _ := problems.recentProblems(1, now); failed != 2 {
		t.Errorf("got %d failed requests, want 2", failed)
	}
}
