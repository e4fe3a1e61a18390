// Package admission accounts for the time that requests wait at a node's limits.
//
// Every limit reports its waits to [Meter.Record], which passes them to the node's histogram and log, and adds them to
// the request's [Account], from which its trace is built. A limit calls into this package only once a request has to wait,
// so a request that is admitted immediately does not even read the clock.
package admission

import (
	"context"
	"time"
)

// Limit identifies a limit that can delay a request.
type Limit uint8

// The limits. docs/internals/architecture.md lists their sizes.
const (
	HTTPRequests Limit = iota
	ConsulRequests
	EtcdReads
	EtcdRenewals
	ZooKeeperWrites
	MessageWindow
	RequestMemory
	ResponseMemory
	QuorumChecks
	RangeReads
	LongReads
	FileReads
	ReadLatches
	Latches
	LargeWrites
	LargeDeletes
	EntriesInFlight
	Memtables
	// Limits is the number of limits.
	Limits
)

var names = [Limits]string{
	HTTPRequests:    "http_requests",
	ConsulRequests:  "consul_requests",
	EtcdReads:       "etcd_reads",
	EtcdRenewals:    "etcd_renewals",
	ZooKeeperWrites: "zookeeper_writes",
	MessageWindow:   "message_window",
	RequestMemory:   "request_memory",
	ResponseMemory:  "response_memory",
	QuorumChecks:    "quorum_checks",
	RangeReads:      "range_reads",
	LongReads:       "long_reads",
	FileReads:       "file_reads",
	ReadLatches:     "read_latches",
	Latches:         "latches",
	LargeWrites:     "large_writes",
	LargeDeletes:    "large_deletes",
	EntriesInFlight: "entries_in_flight",
	Memtables:       "memtables",
}

// String returns the limit's name in metrics, logs and traces.
func (l Limit) String() string { return names[l] }

// HasOwnPhase reports whether traces and the log show waits at this limit in a more specific phase than admission: turn for
// Latches, and queue for EntriesInFlight.
func (l Limit) HasOwnPhase() bool { return l == Latches || l == EntriesInFlight }

// Meter receives the waits of one node. It is safe for concurrent use. A nil Meter only updates accounts.
type Meter struct {
	observe func(Limit, time.Duration)
}

// NewMeter returns a meter that calls observe at the end of each wait.
func NewMeter(observe func(limit Limit, waited time.Duration)) *Meter {
	return &Meter{observe: observe}
}

// Record reports that the request of ctx has waited at a limit, whether or not it was admitted in the end.
func (m *Meter) Record(ctx context.Context, limit Limit, waited time.Duration) {
	if waited <= 0 {
		return
	}
	if a := accountOf(ctx); a != nil && !limit.HasOwnPhase() {
		a.open().byLimit[limit].Add(int64(waited))
	}
	if m != nil {
		m.observe(limit, waited)
	}
}

// Begin starts a wait, which end records.
func (m *Meter) Begin(ctx context.Context, limit Limit) (end func()) {
	account := accountOf(ctx)
	account.addBlocked(1)
	start := time.Now()
	return func() {
		account.addBlocked(-1)
		m.Record(ctx, limit, time.Since(start))
	}
}

// Send sends to a channel whose capacity is a limit. It returns false if ctx is done while the channel is full.
func Send[T any](ctx context.Context, m *Meter, limit Limit, to chan<- T, value T) bool {
	select {
	case to <- value:
		return true
	default:
	}

	defer m.Begin(ctx, limit)()
	select {
	case to <- value:
		return true
	case <-ctx.Done():
		return false
	}
}
