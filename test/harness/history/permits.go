package history

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// Resources is a set of things that requests rely on. A run declares which of them its features and faults disturb.
type Resources uint

// The resources whose disturbance permits an error.
const (
	Service     Resources = 1 << iota // nodes respond in time
	History                           // old versions are kept for at least a minute
	Snapshots                         // no operator compacts the revisions of running requests
	EtcdHistory                       // no etcd client compacts its keyspace
	DiskSpace                         // a shard whose disks are full drops its history and its holds
	Dedupe                            // outcomes of writes are kept for minutes
	DedupeSpace                       // the dedupe table has space for all outcomes
	Handovers                         // a slot move blocks a write for less than the dedupe retention
	LeaseMemory                       // there is space for more leases and locks

	// provoked counts as disturbed for an error that is ErrProvoked.
	provoked
	// OtherResources is the first bit that a test may define for itself.
	OtherResources
)

// Request says which revision a request reads.
type Request uint8

// Kinds of requests.
const (
	Current   Request = iota // the present; this includes all writes
	Resumed                  // one that the client has seen, as in a watch, a further page or a repeated read
	EtcdRead                 // like Resumed, through the etcd API
	Held                     // one under a history hold
	Arbitrary                // any, because the workload provokes ErrCompacted
)

// ErrProvoked marks an error that a workload has caused on purpose, for example with a very short deadline.
var ErrProvoked = errors.New("provoked by the workload")

// errOvertaken marks a range whose revision was compacted after it had returned keys. It cannot start again at a later one.
var errOvertaken = errors.New("overtaken by a compaction")

// effect is what an error means for the progress of a client.
type effect uint8

const (
	failure  effect = iota
	outage          // a failure that is a missed bound rather than a wrong result, if nothing permits it
	response        // the client was served
)

// permit is a row of the table of errors.
type permit struct {
	errs    []error
	request Request // Current: any
	effect  effect
	// causes has the alternatives that permit the errors. All resources of one alternative must be disturbed.
	causes []Resources
}

var (
	always    = []Resources{0}
	compacted = []error{client.ErrCompacted}
)

// permits is the table of the errors that workloads may get. The first row that matches decides. Other errors fail a run.
var permits = []permit{
	{errs: []error{client.ErrInternal}},

	{errs: []error{errOvertaken}, causes: []Resources{Snapshots}},
	{errs: compacted, request: Resumed, causes: []Resources{History, Snapshots, DiskSpace, Service}},
	{errs: compacted, request: EtcdRead, causes: []Resources{History, Snapshots, DiskSpace, Service, EtcdHistory}},
	{errs: compacted, request: Held, causes: []Resources{DiskSpace}},
	{errs: compacted, request: Arbitrary, causes: always},

	{errs: []error{client.ErrRequestExpired}, effect: outage, causes: []Resources{Dedupe | Service, Dedupe | provoked, DedupeSpace | Service, Handovers}},
	{errs: []error{client.ErrLeaseLimit}, effect: outage, causes: []Resources{LeaseMemory}},
	{
		errs: []error{
			client.ErrUnavailable, client.ErrOverloaded, client.ErrOutcomeUnknown, client.ErrVoid, context.DeadlineExceeded,
			concurrency.ErrSessionLost, concurrency.ErrLockLost,
		},
		effect: outage,
		causes: []Resources{Service, provoked},
	},

	// Contention and the end of a run cause these.
	{errs: []error{client.ErrClosed, context.Canceled, client.ErrLockHeld, client.ErrFenced}, causes: always},

	// The result of a retried write comes from the history.
	{errs: []error{client.ErrAnswerLost}, effect: response, causes: []Resources{History, Snapshots, DiskSpace}},
	{errs: []error{client.ErrNotFound, client.ErrConditionFailed, client.ErrLeaseNotFound, concurrency.ErrQueueEmpty}, effect: response, causes: always},
}

// judge looks up an error in the table, for a run that disturbs these resources.
func (disturbed Resources) judge(request Request, err error) (_ effect, isPermitted bool) {
	if err == nil {
		return response, true
	}
	if errors.Is(err, ErrProvoked) {
		disturbed |= provoked
	}

	for _, row := range permits {
		if (row.request == Current || row.request == request) && matchesAny(err, row.errs) {
			return row.effect, slices.ContainsFunc(row.causes, func(cause Resources) bool { return disturbed&cause == cause })
		}
	}
	return failure, false
}

// Excuses reports whether err is a loss that the table permits. A loss is a compacted revision, an expired outcome or a lost result.
func (disturbed Resources) Excuses(request Request, err error) bool {
	return isLoss(err) && disturbed.CheckLoss(request, err) == nil
}

// CheckLoss returns a violation if err is a loss that the table does not permit. The violation does not wrap err.
func (disturbed Resources) CheckLoss(request Request, err error) error {
	if _, isPermitted := disturbed.judge(request, err); isPermitted || !isLoss(err) {
		return nil
	}
	return fmt.Errorf("no feature or fault of this run permits the error: %s", err.Error())
}

func isLoss(err error) bool {
	return matchesAny(err, []error{client.ErrCompacted, client.ErrRequestExpired, client.ErrAnswerLost})
}

// IsUncertain reports whether a write that returned err may or may not have been executed.
func IsUncertain(err error) bool {
	return errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrRequestExpired)
}

// WasExecuted reports whether a write that returned err was certainly executed.
func WasExecuted(err error) bool { return err == nil || errors.Is(err, client.ErrAnswerLost) }

func matchesAny(err error, targets []error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// RangeOf is cl.Range, with an error that the table can tell apart if a compaction overtakes the range.
func RangeOf(ctx context.Context, cl *client.Client, opts ...client.RangeOption) iter.Seq2[client.KeyValue, error] {
	return markOvertaken(cl.Range(ctx, opts...))
}

func markOvertaken(kvs iter.Seq2[client.KeyValue, error]) iter.Seq2[client.KeyValue, error] {
	return func(yield func(client.KeyValue, error) bool) {
		hasBegun := false
		for kv, err := range kvs {
			if hasBegun && errors.Is(err, client.ErrCompacted) {
				err = fmt.Errorf("%w: %w", errOvertaken, err)
			}
			if !yield(kv, err) {
				return
			}
			hasBegun = true
		}
	}
}
