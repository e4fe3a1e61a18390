package grpcapi

import (
	"context"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/replica"
)

// SlowLogInterval is the minimum interval between slow-request log lines. Suppressed requests are counted.
const SlowLogInterval = time.Second

// slowCalls logs slow requests with a latency breakdown. The lines contain no keys, so that the log can be attached to a
// bug report.
type slowCalls struct {
	threshold time.Duration // calls that take this long are slow
	log       *slog.Logger
	limiter   loglimit.Limiter
}

// stepFields maps each step of a request, except replica.StepNode, to its field in kvdpb.Took.
var stepFields = []struct {
	step  replica.Step
	field func(*kvdpb.Took) *uint64
}{
	{replica.StepAdmission, func(t *kvdpb.Took) *uint64 { return &t.Admission }},
	{replica.StepAwaitTurn, func(t *kvdpb.Took) *uint64 { return &t.Turn }},
	{replica.StepQueue, func(t *kvdpb.Took) *uint64 { return &t.Queue }},
	{replica.StepLog, func(t *kvdpb.Took) *uint64 { return &t.Log }},
	{replica.StepFollowers, func(t *kvdpb.Took) *uint64 { return &t.Followers }},
	{replica.StepApply, func(t *kvdpb.Took) *uint64 { return &t.Apply }},
	{replica.StepPrepare, func(t *kvdpb.Took) *uint64 { return &t.Prepare }},
}

// stepTimes returns how long each step of a call took. elapsed is the duration of the whole call.
func stepTimes(c *replica.Call, elapsed time.Duration) *kvdpb.Took {
	times := &kvdpb.Took{Node: uint64(elapsed.Microseconds()), Limit: c.Admission.Longest()}
	times.Entry, times.Commands = c.Entry()
	follower := c.AwaitedFollower()
	times.Follower = follower.Node
	times.FollowerAt = follower.SlowPart

	var sum time.Duration
	for _, s := range stepFields {
		sum += c.StepTime(s.step)
	}
	for _, s := range stepFields {
		took := c.StepTime(s.step)
		if sum > elapsed { // steps that overlapped share the time
			took = time.Duration(float64(took) * float64(elapsed) / float64(sum))
		}
		*s.field(times) = uint64(took.Microseconds())
	}
	return times
}

// logIfSlow logs a call if it was slow.
func (s *slowCalls) logIfSlow(c *activeCall, header *kvdpb.ResponseHeader, elapsed time.Duration) {
	if elapsed < s.threshold {
		return
	}
	skipped, ok := s.limiter.Allow(time.Now(), SlowLogInterval)
	if !ok {
		return
	}

	times := header.GetTook()
	if times == nil { // the call has failed
		times = stepTimes(c.call, elapsed)
	}

	unattributed := times.Node
	longestStep := replica.StepNode
	longest := uint64(0)
	var fields []any
	for _, step := range stepFields {
		micros := *step.field(times)
		unattributed -= min(micros, unattributed)
		if micros > longest {
			longestStep = step.step
			longest = micros
		}
		if micros >= 1000 { // omit steps below one millisecond
			fields = append(fields, step.step.String(), roundToMillis(micros))
			if step.step == replica.StepAdmission {
				fields = append(fields, "limit", times.Limit)
			}
			if step.step == replica.StepFollowers && times.Follower != "" {
				fields = append(fields, "follower", times.Follower, "follower_at", times.FollowerAt)
			}
		}
	}
	if unattributed > longest {
		longestStep = replica.StepNode
	}

	line := append([]any{
		"op", c.targetOfCall(0).op,
		"user", c.call.User,
		"shard", header.GetShard(),
		"took", roundToMillis(times.Node),
		"most", longestStep.String(),
	}, fields...)
	s.log.Warn("slow request", append(line, "others", skipped)...)
}

func roundToMillis(micros uint64) time.Duration {
	return (time.Duration(micros) * time.Microsecond).Round(time.Millisecond)
}

// measureCall adds the times of the steps to the response, and records the call for slowCalls, traffic and callProblems.
func (s *service) measureCall(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if !isMeasured(info.FullMethod) {
		return handler(ctx, req)
	}

	waits := grpcmem.UnaryWaits(ctx)
	call := replica.CallOf(ctx)
	call.Admission.Add(waits.Account)
	active := &activeCall{
		call:      call,
		startTime: waits.Arrival(),
		callCount: 1,
		targetOfCall: func(int) callTarget {
			t := targetOfRequest(req)
			t.op = strings.ToLower(authz.CallName(info.FullMethod))
			return t
		},
	}
	if r, ok := req.(interface{ GetHeader() *kvdpb.Header }); ok {
		active.shard = r.GetHeader().GetShard()
	}

	s.traffic.addCall(active)
	resp, err := handler(ctx, req)
	now := time.Now()
	var counts callCounts
	counts.add(countedCode(ctx, status.Code(err)), 1)
	s.endCall(active, now, counts, func(int) int { return sizeOf(req) + sizeOf(resp) })

	elapsed := now.Sub(active.startTime)
	var header *kvdpb.ResponseHeader
	if r, ok := resp.(interface{ GetHeader() *kvdpb.ResponseHeader }); ok && err == nil {
		header = r.GetHeader()
	}
	if header != nil {
		header.Took = stepTimes(active.call, elapsed)
	}
	s.slowCalls.logIfSlow(active, header, elapsed)
	return resp, err
}

// timedRangeStream adds the node's time to each response of a range. Only the first one has the times of the steps.
type timedRangeStream struct {
	kvdpb.KV_RangeServer
	ctx   context.Context //nolint:containedctx // scoped to the stream
	call  *replica.Call   // nil after the first response
	began time.Time       // when the work on the next response began
}

func newTimedRangeStream(stream kvdpb.KV_RangeServer) *timedRangeStream {
	call := replica.CallOf(stream.Context())
	return &timedRangeStream{KV_RangeServer: stream, ctx: replica.WithCall(stream.Context(), call), call: call, began: time.Now()}
}

func (s *timedRangeStream) Context() context.Context { return s.ctx }

func (s *timedRangeStream) Send(resp *kvdpb.RangeResponse) error {
	elapsed := time.Since(s.began)
	if s.call != nil {
		resp.Header.Took = stepTimes(s.call, elapsed)
		s.call = nil
	} else {
		resp.Header.Took = &kvdpb.Took{Node: uint64(elapsed.Microseconds())}
	}

	err := s.KV_RangeServer.Send(resp)
	s.began = time.Now()
	return err
}

func sizeOf(message any) int {
	if m, ok := message.(proto.Message); ok {
		return proto.Size(m)
	}
	return 0
}

// isMeasured reports whether the latency of a method reflects the node's performance. That is not so for a wait, which
// depends on other clients.
func isMeasured(method string) bool {
	services := []string{
		kvdpb.KV_ServiceDesc.ServiceName,
		kvdpb.Lease_ServiceDesc.ServiceName,
		kvdpb.Lock_ServiceDesc.ServiceName,
		kvdpb.Queue_ServiceDesc.ServiceName,
	}
	for _, service := range services {
		if strings.HasPrefix(method, "/"+service+"/") {
			return method != kvdpb.Lock_Await_FullMethodName && method != kvdpb.Queue_Await_FullMethodName
		}
	}
	return false
}
