package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
)

// Trace is the latency breakdown of an operation. See Config.Trace.
type Trace struct {
	// Op is get, range, count, history, put, delete, delete-range, txn, lease, keep-alive, get-lease, list-leases, lock,
	// get-lock, list-locks or queue-depth.
	Op    string
	Began time.Time
	Took  time.Duration
	Err   error // nil if the operation succeeded

	// Parts are the consecutive phases of all attempts. Requests to several shards overlap, and each accounts for the time by which it
	// outlasts the previous one. After a few hundred parts, as in a long range, those so far are summed up by phase.
	Parts []TracePart

	// The shard of the last attempt, the index of its log entry, and the number of commands in that entry; 0 if
	// unknown, or for a read of all shards. Operations with the same shard and entry were part of one group commit.
	Shard    uint32
	Entry    uint64
	Commands uint32
}

// TracePart is one phase of a [Trace]. Phases shorter than a microsecond are omitted.
//
// These phases are spent in the client and the network:
//
//   - client: until the request was sent, or while the caller iterates over a range
//   - network: the round trip, excluding the time on the node
//   - unanswered: waiting in an attempt that received no response
//
// These are spent on the node:
//
//   - admission: waiting at one of the node's limits, such as its memory budget
//   - turn: waiting for other transactions
//   - queue: waiting for a log entry
//   - log: writing the entry to the leader's disk
//   - followers: waiting for a quorum to store the entry, or to confirm leadership for a read
//   - apply: applying the entry
//   - prepare: preparing a transaction on other shards
//   - node: all other work
type TracePart struct {
	Name  string
	After time.Duration // offset from Trace.Began
	Took  time.Duration

	// Only for "followers": the node that completed the quorum, and whether most of the time went to its "disk" or to
	// the "network". Empty if unknown.
	Follower   string
	FollowerAt string

	// Only for "admission": the limit with the longest wait, as in the metric kvd_admission_wait_seconds. Empty if unknown.
	Limit string
}

// convertTraceHook adapts Config.Trace to the routing layer. The types are not aliases, because godoc would hide their fields.
func convertTraceHook(hook func(context.Context, Trace)) func(context.Context, cluster.Trace) {
	if hook == nil {
		return nil
	}
	return func(ctx context.Context, t cluster.Trace) {
		parts := make([]TracePart, len(t.Parts))
		for i, p := range t.Parts {
			parts[i] = TracePart(p)
		}
		hook(ctx, Trace{
			Op:       t.Op,
			Began:    t.Began,
			Took:     t.Took,
			Err:      t.Err,
			Parts:    parts,
			Shard:    t.Shard,
			Entry:    t.Entry,
			Commands: t.Commands,
		})
	}
}
