// Package history records the calls of clients and their results. The packages below test/harness/check then decide whether
// the cluster behaved correctly.
//
// This package is not a stable API; see docs/internals/formats.md.
package history

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Kind says what an operation does.
type Kind uint8

// Kinds of operations.
const (
	Get Kind = iota
	Put
	Delete
	Range
)

func (k Kind) String() string { return [...]string{"get", "put", "delete", "range"}[k] }

// Outcome says how an operation or a transaction ended.
type Outcome uint8

// Outcomes. An operation that was certainly not executed is not recorded at all.
const (
	Done     Outcome = iota
	Rejected         // only of operations: the condition was not met
	Unknown          // it may have been executed, or may still be executed once
	Failed           // only of transactions: it was not executed, and never will be
)

func (o Outcome) String() string { return [...]string{"done", "refused", "unknown", "failed"}[o] }

// Pair is a key that a range returned.
type Pair struct {
	Key, Value string
	Revision   uint64
}

// Op is an operation on one key, or a range over all keys with the same tag.
type Op struct {
	ClientID int
	Kind     Kind
	Key      string // a range's key is the tag, with its braces
	Value    string // written, or read
	// Conditional writes are executed only if the key has the revision IfRevision, or if it does not exist and
	// IfRevision is 0.
	Conditional bool
	IfRevision  uint64
	// Stale is set for gets that any replica may serve.
	Stale bool
	// SettleUnknown makes Recorder.ExecuteOp query the cluster for the outcome if the request did not return it.
	SettleUnknown bool

	Outcome Outcome
	Found   bool // whether a get or delete found the key
	// Revision is the revision of the write, or of the version that a get returned. If the operation was rejected, it is the
	// existing version's revision, or 0 if there is none.
	Revision uint64
	Pairs    []Pair // the keys that a range found, in order
	// Staleness is how old the result of a stale get may be.
	Staleness time.Duration

	// CalledAt and ReturnedAt are the times since the start of the recorder. ReturnedAt is meaningless if the outcome is
	// Unknown.
	CalledAt, ReturnedAt time.Duration
}

// Tag returns the part of the key that decides its shard, including the braces. For a key without braces, it is the
// whole key.
func (o Op) Tag() string {
	if i := strings.IndexByte(o.Key, '}'); i >= 0 {
		return o.Key[:i+1]
	}
	return o.Key
}

func (o Op) String() string {
	s := fmt.Sprintf("[%v %v] client %d: %v %s", o.CalledAt, o.ReturnedAt, o.ClientID, o.Kind, o.Key)
	if o.Kind == Put || o.Found {
		s += fmt.Sprintf(" %q", o.Value)
	}
	if o.Conditional {
		s += fmt.Sprintf(" if %d", o.IfRevision)
	}
	if o.Stale {
		s += fmt.Sprintf(" (at most %v old)", o.Staleness)
	}
	if o.Kind == Range {
		return s + fmt.Sprintf(": %v", o.Pairs)
	}
	return s + fmt.Sprintf(": %v, found %v, revision %d", o.Outcome, o.Found, o.Revision)
}

// FormatLines returns operations or transactions as text, with one line for each.
func FormatLines[T fmt.Stringer](items []T) string {
	var b strings.Builder
	for _, item := range items {
		fmt.Fprintln(&b, item)
	}
	return b.String()
}

// Recorder collects the operations and transactions of one run. Its methods, except for Start, are safe for
// concurrent use.
type Recorder struct {
	// OnServed, if not nil, is called with the workload of each request that was served.
	OnServed func(work string)
	// OnOutage, if not nil, gets the outages that the table does not permit. Otherwise CheckErrors returns them.
	OnOutage func(err error)
	// Disturbed has the resources that the run's features and faults disturb. It decides which errors are permitted.
	Disturbed Resources

	start time.Time // set by Start, before anything is recorded

	mu    sync.Mutex // guards what follows
	ops   []Op
	txns  []Txn
	calls calls
	// checkedElsewhere counts the completed operations of workloads that keep their own history.
	checkedElsewhere int
}

// NewRecorder returns a recorder that has been started.
func NewRecorder() *Recorder {
	r := new(Recorder)
	r.Start()
	return r
}

// Start sets the time from which the recorder counts. Call it before recording anything.
func (r *Recorder) Start() { r.start = time.Now() }

// Ops returns the recorded operations, in the order in which they ended.
func (r *Recorder) Ops() []Op {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]Op(nil), r.ops...)
}

// CountChecked counts completed operations that a workload has checked against its own history.
func (r *Recorder) CountChecked(operations int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.checkedElsewhere += operations
}

// CountOutcomes returns how many operations and transactions had each outcome.
func (r *Recorder) CountOutcomes() map[Outcome]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := map[Outcome]int{Done: r.checkedElsewhere}
	for _, op := range r.ops {
		n[op.Outcome]++
	}
	for _, x := range r.txns {
		n[x.Outcome]++
	}
	return n
}

// Elapsed returns the time since Start.
func (r *Recorder) Elapsed() time.Duration { return time.Since(r.start) }

// ExecuteOp executes op, of which the fields before Outcome are set, and records it with its result. If the operation
// certainly had no effect and returned nothing, ExecuteOp does not record it and returns false.
func (r *Recorder) ExecuteOp(ctx context.Context, cl *client.Client, op Op) (Op, bool) {
	op.CalledAt = r.Elapsed()
	executed, err := execute(ctx, cl, &op)
	op.ReturnedAt = r.Elapsed()
	r.RecordCall("registers", op.ClientID, callOf(op), err)
	if executed {
		r.mu.Lock()
		r.ops = append(r.ops, op)
		r.mu.Unlock()
	}
	return op, executed
}

// execute executes op and sets its result. It reports whether the operation may have had an effect or has returned
// data. err is the error of the call.
func execute(ctx context.Context, cl *client.Client, op *Op) (executed bool, err error) {
	switch op.Kind {
	case Get:
		var opts []client.GetOption
		if op.Stale {
			opts = append(opts, client.Stale())
		}
		var res client.GetResult
		res, err = cl.GetWithInfo(ctx, op.Key, opts...)
		op.Found = res.Found
		op.Value = string(res.KV.Value)
		op.Revision = res.KV.ModRevision
		op.Staleness = res.Staleness
		return err == nil, err

	case Range:
		for kv, err := range RangeOf(ctx, cl, client.Prefix(op.Key)) {
			if err != nil {
				return false, err
			}
			op.Pairs = append(op.Pairs, Pair{kv.Key, string(kv.Value), kv.ModRevision})
		}
		return true, nil

	case Put:
		var opts []client.PutOption
		if op.Conditional {
			opts = append(opts, client.IfRevision(op.IfRevision))
		}
		var res client.PutResult
		res, err = cl.Put(ctx, op.Key, []byte(op.Value), opts...)
		op.Revision = res.Revision

	case Delete:
		var opts []client.DeleteOption
		if op.Conditional {
			opts = append(opts, client.IfRevision(op.IfRevision))
		}
		var res client.DeleteResult
		res, err = cl.Delete(ctx, op.Key, opts...)
		op.Found, op.Revision = res.Deleted > 0, res.Revision
	}

	var unknown *client.OutcomeUnknownError
	if op.SettleUnknown && errors.As(err, &unknown) {
		executed, err = settle(ctx, unknown, op)
		if !executed {
			return false, err
		}
	}

	var conditionErr *client.ConditionError
	switch {
	case err == nil:
		op.Outcome = Done
	case errors.As(err, &conditionErr):
		op.Outcome, op.Revision = Rejected, conditionErr.Revision
	case IsUncertain(err), WasExecuted(err), errors.Is(err, client.ErrInternal):
		op.Outcome = Unknown
	default:
		return false, err
	}
	return true, err
}

// settleWait limits how long settle may take.
const settleWait = 3 * time.Second

// settle finds out whether a write was executed, and sets its result in op. If that fails, the outcome stays unknown.
// settle returns false if the write was not executed and never will be.
func settle(ctx context.Context, unknown *client.OutcomeUnknownError, op *Op) (executed bool, err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), settleWait)
	defer cancel()
	settled, err := unknown.Settle(ctx)
	if err != nil {
		return true, unknown
	}
	op.Revision, op.Found = settled.Revision, settled.Deleted > 0
	return settled.Executed, settled.Err
}
