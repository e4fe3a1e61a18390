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
	// callProblemSeconds is for how many seconds a node remembers calls that failed or were slow.
	callProblemSeconds = 10
	// slowCallTime is how long a call takes before it counts as slow. By then, its user has noticed.
	slowCallTime = time.Second
)

// callProblems remembers which calls of each shard have failed or were slow lately. Its zero value is ready for use.
type callProblems struct {
	mu            sync.Mutex // guards the fields below
	firstCallTime time.Time
	shards        map[uint32]*[callProblemSeconds]problemsOfSecond // a ring for each shard, by the second in which the calls ended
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
		b.firstCallTime, b.shards = now, make(map[uint32]*[callProblemSeconds]problemsOfSecond)
	}
	if b.shards[shard] == nil {
		b.shards[shard] = new([callProblemSeconds]problemsOfSecond)
	}

	second := int64(now.Sub(b.firstCallTime) / time.Second)
	bucket := &b.shards[shard][second%callProblemSeconds]
	if bucket.second != second {
		*bucket = problemsOfSecond{second: second}
	}
	bucket.failedCalls += failed
	if elapsed >= slowCallTime {
		bucket.slowestCall = max(bucket.slowestCall, elapsed)
	}
}

// recentProblems returns how many calls for a shard have failed lately, and how long the slowest one took; 0: none was slow.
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
type callCounts struct{ responded, failed int }

// add classifies requests by the same codes as the "refused" and "failed" metrics of package samples.
func (c *callCounts) add(code codes.Code, calls int) {
	switch code {
	case codes.DeadlineExceeded, codes.Unknown, codes.Internal, codes.DataLoss:
		c.failed += calls
	case codes.Unavailable, codes.ResourceExhausted, codes.Aborted:
	default:
		c.responded += calls
	}
}

// countCalls counts the operations of a message by the errors in its response.
func countCalls(ctx context.Context, resp *kvdpb.BatchResponse, calls int) (c callCounts) {
	add := func(e *kvdpb.Error, calls int) {
		code := codes.OK
		if e != nil {
			code = countedCode(ctx, apierr.CodeOfReason(e.Reason))
		}
		c.add(code, calls)
	}

	if resp.Error != nil {
		add(resp.Error, calls)
		return c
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
	return c
}

// endCall records that a call or message has ended, and how. size returns the bytes of the i-th call.
func (s *service) endCall(active *activeCall, now time.Time, c callCounts, size func(i int) int) {
	s.traffic.removeCall(active, now, c.responded, size)
	if c.failed > 0 || active.isSlow(now) {
		s.callProblems.addCalls(s.shardOfCall(active), now, c.failed, now.Sub(active.startTime))
	}
}

// isSlow reports whether the call takes long for its kind. Reads of ranges never do, because they may be large.
func (c *activeCall) isSlow(now time.Time) bool {
	return now.Sub(c.startTime) >= slowCallTime && len(c.targetOfCall(0).keys) > 0
}

// shardOfCall returns the shard that a call is for.
func (s *service) shardOfCall(active *activeCall) uint32 {
	if active.shard != 0 {
		return active.shard
	}
	return s.shardNode.Map().ShardOfKey(active.targetOfCall(0).firstKey())
}
