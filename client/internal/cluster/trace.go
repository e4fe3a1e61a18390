package cluster

import (
	"context"
	"strings"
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
	Name                 string
	After, Took          time.Duration
	Follower, FollowerAt string
}

// traceRecorder collects the Trace of an operation. It is nil without Config.Trace.
type traceRecorder struct {
	Trace
	report      func(Trace)
	lastPartEnd time.Duration // end of the last part, since the operation began
}

// startTrace begins the Trace of an operation.
func (c *Cluster) startTrace(ctx context.Context, cl *call) *traceRecorder {
	if c.cfg.Trace == nil {
		return nil
	}
	return &traceRecorder{
		Trace:  Trace{Op: cl.kind.String(), Began: time.Now()},
		report: func(t Trace) { c.cfg.Trace(ctx, t) },
	}
}

func (k opKind) String() string {
	return [...]string{opPut: "put", opDelete: "delete", opTxn: "txn", opLock: "lock", opGet: "get", opKeepAlive: "keep-alive"}[k]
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

// addPart adds a part that lasts from the end of the previous one until end, which counts from the beginning of the
// operation.
func (t *traceRecorder) addPart(name string, end time.Duration) {
	if took := end - t.lastPartEnd; took >= time.Microsecond {
		t.Parts = append(t.Parts, TracePart{Name: name, After: t.lastPartEnd, Took: took})
		t.lastPartEnd = end
	}
}

// addAttempt adds the parts of an attempt that has just ended. sent is zero if it was never sent, and h is nil if it
// got no response.
func (t *traceRecorder) addAttempt(sent time.Time, h *kvdpb.ResponseHeader) {
	if t == nil {
		return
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
	case took == nil: // a node of an older release
		t.addPart("node", now)
		return
	}

	t.Shard = h.Shard
	t.Entry = took.Entry
	t.Commands = took.Commands
	t.addPart("network", now-min(time.Duration(took.Node)*time.Microsecond, now-t.lastPartEnd))
	for _, p := range []struct {
		name   string
		micros uint64
	}{{"turn", took.Turn}, {"queue", took.Queue}, {"log", took.Log}, {"followers", took.Followers}, {"apply", took.Apply}, {"prepare", took.Prepare}} {
		t.addPart(p.name, min(t.lastPartEnd+time.Duration(p.micros)*time.Microsecond, now))
		if last := len(t.Parts) - 1; last >= 0 && p.name == "followers" && t.Parts[last].Name == p.name {
			t.Parts[last].Follower, t.Parts[last].FollowerAt = strings.Clone(took.Follower), strings.Clone(took.FollowerAt)
		}
	}
	t.addPart("node", now)
}

// addAbandoned adds the attempt during which the operation's context ended. sent: it was in a message.
func (t *traceRecorder) addAbandoned(sent bool) {
	switch {
	case t == nil:
	case sent:
		t.addPart("unanswered", time.Since(t.Began))
	default:
		t.addPart("client", time.Since(t.Began))
	}
}

// finish reports the Trace to the user.
func (t *traceRecorder) finish(err error) {
	if t != nil {
		t.Took, t.Err = time.Since(t.Began), err
		t.report(t.Trace)
	}
}
