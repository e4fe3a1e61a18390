package cluster

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Trace has the same fields as client.Trace, which documents them.
type Trace struct {
	Op       string
	Began    time.Time
	Took     time.Duration
	Err      error
	Parts    []TracePart
	Shard    uint32
	Entry    uint64
	Commands uint32
}

// TracePart has the same fields as client.TracePart, which documents them.
type TracePart struct {
	Name       string
	After      time.Duration
	Took       time.Duration
	Follower   string
	FollowerAt string
	Limit      string
}

// maxTraceParts is the number of parts from which a trace sums them up by phase. A range has some for each of its pages.
const maxTraceParts = 256

// traceRecorder collects the Trace of an operation. It is nil without Config.Trace.
//
// The attempts of an operation on several shards overlap. Each accounts for the time since the previous one has ended, so the
// slowest gets most of it.
type traceRecorder struct {
	report func(Trace)

	mu sync.Mutex // guards the fields below during attempts
	Trace
	lastPartEnd time.Duration // end of the last part, since the operation began
	isClosed    bool          // takes no more attempts: a latch may be released in the background, with the operation's context
}

// startTrace begins the Trace of an operation.
func (c *Cluster) startTrace(ctx context.Context, op string) *traceRecorder {
	if c.cfg.Trace == nil {
		return nil
	}
	return &traceRecorder{
		Trace:  Trace{Op: op, Began: time.Now()},
		report: func(t Trace) { c.cfg.Trace(ctx, t) },
	}
}

type traceKey struct{}

// StartTrace begins the Trace of an operation that is not a batched call. It covers all RPCs to leaders and batched reads that use
// the returned context. The caller must call finish once. The trace names a shard only if oneShard is set.
func (c *Cluster) StartTrace(ctx context.Context, op string, oneShard bool) (_ context.Context, finish func(error)) {
	t := c.startTrace(ctx, op)
	if t == nil {
		return ctx, func(error) {}
	}
	return context.WithValue(ctx, traceKey{}, t), func(err error) {
		t.mu.Lock()
		t.isClosed = true
		t.mu.Unlock()

		if !oneShard {
			t.Shard = 0
		}
		t.addPart("client", time.Since(t.Began))
		t.finish(err)
	}
}

// traceOf returns the trace that StartTrace has begun for a context, or nil.
func (c *Cluster) traceOf(ctx context.Context) *traceRecorder {
	if c.cfg.Trace == nil {
		return nil
	}
	t, _ := ctx.Value(traceKey{}).(*traceRecorder)
	return t
}

// TraceResponse adds the wait for a response to the trace of ctx, if there is one. h is nil if none has arrived.
func (c *Cluster) TraceResponse(ctx context.Context, waitBegan time.Time, h *kvdpb.ResponseHeader) {
	c.traceOf(ctx).addAttempt(waitBegan, h)
}

func (k opKind) String() string {
	names := [...]string{
		opPut:       "put",
		opDelete:    "delete",
		opTxn:       "txn",
		opLock:      "lock",
		opGet:       "get",
		opKeepAlive: "keep-alive",
	}
	return names[k]
}

// markSent records that a message is being sent.
func (c *Cluster) markSent(m *message) {
	if c.cfg.Trace == nil {
		return
	}
	now := time.Now()
	for _, cl := range m.calls {
		cl.response.sentAt = now
	}
}

// addPart appends a part that spans from the end of the previous part to end, which is relative to the start of the
// operation.
func (t *traceRecorder) addPart(name string, end time.Duration) {
	if took := end - t.lastPartEnd; took >= time.Microsecond {
		t.Parts = append(t.Parts, TracePart{Name: name, After: t.lastPartEnd, Took: took})
		t.lastPartEnd = end
	}
}

// sumUpParts leaves one part for each phase, limit and follower, with their total duration.
func (t *traceRecorder) sumUpParts() {
	var sums []TracePart
	for _, p := range t.Parts {
		i := slices.IndexFunc(sums, func(sum TracePart) bool {
			return sum.Name == p.Name && sum.Limit == p.Limit && sum.Follower == p.Follower && sum.FollowerAt == p.FollowerAt
		})
		if i < 0 {
			sums = append(sums, p)
		} else {
			sums[i].Took += p.Took
		}
	}

	var end time.Duration
	for i := range sums {
		sums[i].After = end
		end += sums[i].Took
	}
	t.Parts = sums
}

// addAttempt adds the parts of an attempt that has just ended. sent is zero if it was never sent, and h is nil if it
// got no response.
func (t *traceRecorder) addAttempt(sent time.Time, h *kvdpb.ResponseHeader) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isClosed {
		return
	}
	if len(t.Parts) >= maxTraceParts {
		t.sumUpParts()
	}

	now := time.Since(t.Began)
	if sent.IsZero() {
		t.addPart("client", now)
		return
	}
	t.addPart("client", sent.Sub(t.Began))

	took := h.GetTook()
	switch {
	case h == nil:
		t.addPart("unanswered", now)
		return
	case took == nil: // not every response has the times
		t.addPart("node", now)
		return
	}

	t.Shard = h.Shard
	t.Entry = took.Entry
	t.Commands = took.Commands

	// The node can only estimate how long a message was queued on its stream, so the round trip corrects the admission time in
	// both directions. Other time that the node does not account for is attributed to the network.
	roundTrip := now - t.lastPartEnd
	nodeTime := min(microseconds(took.Node+took.AdmissionMargin), roundTrip)
	admissionTime := nodeTime - microseconds(took.Node-min(took.Admission, took.Node))
	t.addPart("network", now-nodeTime)
	if admissionTime >= time.Microsecond {
		t.addPart("admission", t.lastPartEnd+admissionTime)
		t.Parts[len(t.Parts)-1].Limit = strings.Clone(took.Limit)
	}

	phases := []struct {
		name   string
		micros uint64
	}{
		{"turn", took.Turn},
		{"queue", took.Queue},
		{"log", took.Log},
		{"followers", took.Followers},
		{"apply", took.Apply},
		{"prepare", took.Prepare},
	}
	for _, phase := range phases {
		end := t.lastPartEnd + microseconds(phase.micros)
		t.addPart(phase.name, min(end, now))
		last := len(t.Parts) - 1
		added := last >= 0 && t.Parts[last].Name == phase.name
		if added && phase.name == "followers" {
			t.Parts[last].Follower = strings.Clone(took.Follower)
			t.Parts[last].FollowerAt = strings.Clone(took.FollowerAt)
		}
	}
	t.addPart("node", now)
}

func microseconds(n uint64) time.Duration { return time.Duration(n) * time.Microsecond }

// addAbandoned adds an attempt that was interrupted by the operation's context. sent is true if it was added to a message.
func (t *traceRecorder) addAbandoned(sent bool) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isClosed {
		return
	}
	if sent {
		t.addPart("unanswered", time.Since(t.Began))
	} else {
		t.addPart("client", time.Since(t.Began))
	}
}

// finish reports the Trace to the user.
func (t *traceRecorder) finish(err error) {
	if t != nil {
		t.Took = time.Since(t.Began)
		t.Err = err
		t.report(t.Trace)
	}
}
