package grpcapi

import (
	"bytes"
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/replica"
)

const (
	// minSampleInterval is the shortest time between two samples, and sampleRetention how long they are kept.
	minSampleInterval = 2500 * time.Microsecond
	sampleRetention   = 10 * time.Second
	maxSamples        = int(sampleRetention / minSampleInterval)
	// maxSampleKeyBytes is the length to which sampled keys are truncated.
	maxSampleKeyBytes = 256
	// maxActiveCalls is how many calls in progress are reported.
	maxActiveCalls = 100
)

// traffic tracks in-flight requests and samples completed ones for `kvctl top`. Its zero value is ready for use.
type traffic struct {
	mu          sync.Mutex // guards the fields below
	startTime   time.Time  // start of the first call
	activeCalls map[*activeCall]struct{}
	samples     []callSample // oldest first
	nextSample  callSample   // chosen at random among the calls since the last sample
}

// callSample is a sample, with the time at which it was taken.
type callSample struct {
	takenAt time.Time
	*kvdpb.CallSample
}

// activeCall is an in-flight request or Batch message.
type activeCall struct {
	call      *replica.Call
	shard     uint32 // 0 means the shard of the first key
	startTime time.Time
	callCount int // calls in the message, or 1
	// targetOfCall returns the target of the i-th operation. It reads the request, so it is invalid once the request
	// completes.
	targetOfCall func(i int) callTarget
}

func (t *traffic) addCall(c *activeCall) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.activeCalls == nil {
		t.activeCalls = make(map[*activeCall]struct{})
		t.startTime = c.startTime
	}
	t.activeCalls[c] = struct{}{}
}

// removeCall removes a finished request or message. completed is the number of its operations to record; clients retry the
// others. size returns the size of the i-th operation in bytes.
func (t *traffic) removeCall(c *activeCall, now time.Time, completed int, size func(i int) int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	delete(t.activeCalls, c)
	if completed == 0 {
		return
	}

	if t.nextSample.CallSample == nil {
		t.nextSample.CallSample = new(kvdpb.CallSample)
	}
	s := t.nextSample.CallSample
	s.Calls += uint64(completed)
	// Reservoir sampling: each operation is chosen with the same probability.
	if rand.Uint64N(s.Calls) < uint64(completed) {
		i := rand.IntN(c.callCount)
		target := c.targetOfCall(i)
		s.Op = target.op
		s.Key = target.randomKey()
		s.User = c.call.User
		s.Bytes = uint64(size(i))
	}

	t.nextSample.takenAt = now
	if len(t.samples) == 0 || now.Sub(t.samples[len(t.samples)-1].takenAt) >= minSampleInterval {
		t.addSample(now)
	}
}

// addSample adds nextSample to the samples, and drops old ones. The caller holds mu.
func (t *traffic) addSample(now time.Time) {
	if t.nextSample.CallSample != nil {
		t.samples = append(t.samples, t.nextSample)
		t.nextSample = callSample{}
	}

	for len(t.samples) > 0 {
		expired := now.Sub(t.samples[0].takenAt) > sampleRetention
		if !expired && len(t.samples) <= maxSamples {
			break
		}
		t.samples = t.samples[1:]
	}
}

// longestByShard returns for each shard how long the oldest slow call has been in progress.
func (t *traffic) longestByShard(now time.Time, shardOf func(*activeCall) uint32) map[uint32]time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make(map[uint32]time.Duration)
	for c := range t.activeCalls {
		if c.isSlow(now) {
			id := shardOf(c)
			out[id] = max(out[id], now.Sub(c.startTime))
		}
	}
	return out
}

// report returns the samples and the in-flight requests. addStep fills in a request's shard and current step.
func (t *traffic) report(now time.Time, addStep func(c *activeCall, pb *kvdpb.CallUnderWay)) *kvdpb.GetTopResponse {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.addSample(now)
	window := min(now.Sub(t.startTime), sampleRetention)
	out := &kvdpb.GetTopResponse{WindowMs: uint64(window.Milliseconds())}
	for _, s := range t.samples {
		out.Samples = append(out.Samples, s.CallSample)
	}

	oldest := make([]*activeCall, 0, len(t.activeCalls))
	for c := range t.activeCalls {
		oldest = append(oldest, c)
	}
	slices.SortFunc(oldest, func(a, b *activeCall) int { return a.startTime.Compare(b.startTime) })
	for _, c := range oldest[:min(len(oldest), maxActiveCalls)] {
		target := c.targetOfCall(0)
		pb := &kvdpb.CallUnderWay{
			Op:    target.op,
			Key:   target.firstKey(),
			User:  c.call.User,
			Calls: uint32(c.callCount),
			AgeUs: uint64(now.Sub(c.startTime).Microseconds()),
		}
		addStep(c, pb)
		out.UnderWay = append(out.UnderWay, pb)
	}
	return out
}

// firstKey returns a copy of the first key, or of the start of the first range, cut to maxSampleKeyBytes.
func (t callTarget) firstKey() []byte {
	var key []byte
	switch {
	case len(t.keys) > 0:
		key = t.keys[0]
	case len(t.ranges) > 0:
		key = t.ranges[0][0]
	}
	return cutKey(key)
}

// randomKey is like firstKey, but gives each key the same chance: the hot key of a transaction need not be its first.
func (t callTarget) randomKey() []byte {
	if len(t.keys) < 2 {
		return t.firstKey()
	}
	return cutKey(t.keys[rand.IntN(len(t.keys))])
}

// cutKey returns a copy of up to maxSampleKeyBytes of a key. Text is cut between two characters, so that it stays valid UTF-8.
func cutKey(key []byte) []byte {
	end := min(len(key), maxSampleKeyBytes)
	for end < len(key) && end > maxSampleKeyBytes-utf8.UTFMax && !utf8.RuneStart(key[end]) {
		end--
	}
	return bytes.Clone(key[:end])
}

// hideUnreadableKeys removes the keys that the caller may not read from a report. Their load still counts.
func hideUnreadableKeys(report *kvdpb.GetTopResponse, c *authz.Caller) {
	for i, s := range report.Samples {
		if !c.MayAccessKey(authz.ReadGrant, s.Key) { // other reports share the sample, so it must not change
			report.Samples[i] = &kvdpb.CallSample{Op: s.Op, User: s.User, Calls: s.Calls, Bytes: s.Bytes}
		}
	}
	for _, call := range report.UnderWay {
		if !c.MayAccessKey(authz.ReadGrant, call.Key) {
			call.Key = nil
		}
	}
}

// targetInBatch returns the target of the i-th operation of a message. Shard reads never share a message with other
// operations.
func targetInBatch(req *kvdpb.BatchRequest, i int) callTarget {
	if i < len(req.Reads) {
		return targetOfRead(req.Reads[i])
	}
	if i < len(req.Writes) {
		t := targetOfWrite(req.Writes[i])
		t.op = cmp.Or(t.op, "write") // op is empty for a malformed write
		return t
	}
	i -= len(req.Writes)
	if i < len(req.Gets) {
		return callTarget{op: "get", keys: [][]byte{req.Gets[i].GetKey()}}
	}
	return callTarget{op: "keep-alive"}
}

// sizeInBatch returns the size of the i-th call of a message and of its result.
func sizeInBatch(req *kvdpb.BatchRequest, resp *kvdpb.BatchResponse, i int) (size int) {
	if i < len(resp.Reads) {
		return req.Reads[i].SizeVT() + resp.Reads[i].SizeVT()
	}
	if i < len(req.Writes) {
		size = req.Writes[i].SizeVT()
		if i < len(resp.Writes) {
			size += resp.Writes[i].SizeVT()
		}
		return size
	}

	i -= len(req.Writes)
	if i < len(req.Gets) {
		size = req.Gets[i].SizeVT()
		if i < len(resp.Gets) {
			size += resp.Gets[i].SizeVT()
		}
	}
	return size
}
