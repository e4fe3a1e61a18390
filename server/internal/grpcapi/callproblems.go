package grpcapi

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

const (
	// callProblemSeconds is how long a node remembers failed and slow requests.
	callProblemSeconds = 10
	// slowCallTime is the latency from which a request is considered slow, because users notice it.
	slowCallTime = time.Second
)

// callProblems tracks recent failed and slow requests per shard. Its zero value is ready for use.
type callProblems struct {
	mu            sync.Mutex // guards the fields below
	firstCallTime time.Time
	// shards holds a ring buffer per shard, indexed by the second in which requests completed.
	shards map[uint32]*[callProblemSeconds]problemsOfSecond
}

type problemsOfSecond struct {
	second      int64 // since firstCallTime, because the wall clock may be set back
	failedCalls int
	slowestCall time.Duration
}

func (b *callProblems) addCalls(shard uint32, now time.Time, failed int, elapsed time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.shards == nil {
		b.firstCallTime = now
		b.shards = make(map[uint32]*[callProblemSeconds]problemsOfSecond)
	}
	if b.shards[shard] == nil {
		b.shards[shard] = new([callProblemSeconds]problemsOfSecond)
	}

	// Requests may get the lock out of order, so now can precede firstCallTime.
	second := max(int64(now.Sub(b.firstCallTime)/time.Second), 0)
	bucket := &b.shards[shard][second%callProblemSeconds]
	if bucket.second != second {
		*bucket = problemsOfSecond{second: second}
	}
	bucket.failedCalls += failed
	if elapsed >= slowCallTime {
		bucket.slowestCall = max(bucket.slowestCall, elapsed)
	}
}

// recentProblems returns the number of recently failed requests for a shard, and the highest latency, or 0 if none was
// slow.
func (b *callProblems) recentProblems(shard uint32, now time.Time) (failed int, slowest time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.shards[shard] == nil {
		return 0, 0
	}

	second := int64(now.Sub(b.firstCallTime) / time.Second)
	for _, bucket := range b.shards[shard] {
		if second-bucket.second < callProblemSeconds {
			failed += bucket.failedCalls
			slowest = max(slowest, bucket.slowestCall)
		}
	}
	return failed, slowest
}

// callCounts counts completed and failed requests. Requests that clients retry count as neither.
type callCounts struct {
	responded int
	failed    int
}

// add classifies requests by the same codes as the "refused" and "failed" metrics of package samples.
func (c *callCounts) add(code codes.Code, calls int) {
	switch code {
	case codes.DeadlineExceeded, codes.Unknown, codes.Internal, codes.DataLoss:
		c.failed += calls
	case codes.Unavailable, codes.ResourceExhausted, codes.Aborted:
		// Clients retry these.
	default:
		c.responded += calls
	}
}

// countCalls counts the operations of a message by the errors in its response.
func countCalls(ctx context.Context, resp *kvdpb.BatchResponse, calls int) (counts callCounts) {
	add := func(e *kvdpb.Error, calls int) {
		code := codes.OK
		if e != nil {
			code = countedCode(ctx, apierr.CodeOfReason(e.Reason))
		}
		counts.add(code, calls)
	}

	if resp.Error != nil {
		add(resp.Error, calls)
		return counts
	}

	for _, r := range resp.Writes {
		add(r.Error, 1)
	}
	for _, r := range resp.Gets {
		add(r.Error, 1)
	}
	for _, r := range resp.Reads {
		add(r.Error, 1)
	}
	for _, r := range resp.Kept {
		add(r.Error, 1)
	}
	return counts
}

// endCall records the outcome of a request or Batch message. size returns the size of the i-th operation in bytes.
func (s *service) endCall(active *activeCall, now time.Time, c callCounts, size func(i int) int) {
	s.traffic.removeCall(active, now, c.responded, size)
	if c.failed > 0 || active.isSlow(now) {
		s.callProblems.addCalls(s.shardOfCall(active), now, c.failed, now.Sub(active.startTime))
	}
}

// isSlow reports whether the request is slow. Range reads are exempt, because they may be large.
func (c *activeCall) isSlow(now time.Time) bool {
	return now.Sub(c.startTime) >= slowCallTime && len(c.targetOfCall(0).keys) > 0
}

// shardOfCall returns the shard that a request targets.
func (s *service) shardOfCall(active *activeCall) uint32 {
	if active.shard != 0 {
		return active.shard
	}
	return s.shardNode.Map().ShardOfKey(active.targetOfCall(0).firstKey())
}
