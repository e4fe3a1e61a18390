package concurrency

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
)

// An attempt of a JobTxn reads the jobs, adds the resulting writes to both branches, and adds a guard for each read. The first guard
// is always in the same queue, so all attempts have their outcomes recorded in one slot, whatever they write.

// errJobChanged means that a plan is already outdated.
var errJobChanged = errors.New("the job has changed")

// jobPlan is an attempt of a JobTxn.
type jobPlan struct {
	txn                      client.Txn
	thenResults, elseResults []JobResult
	reads                    *jobReads // set even if planning has failed
	unmet                    *JobOp    // inspects the job of a compare that does not hold; may be nil
}

func (t JobTxn) plan(reads jobReads) (plan jobPlan, err error) {
	plan.reads = &reads
	if n := max(len(t.If)+len(t.IfJobs), len(t.Then)+len(t.Else)+len(t.ThenJobs)+len(t.ElseJobs)); n > client.MaxTxnOps {
		return plan, fmt.Errorf("%w: %d operations or compares, the limit is %d", client.ErrInvalid, n, client.MaxTxnOps)
	}
	ops := slices.Concat(t.ThenJobs, t.ElseJobs)
	for _, compare := range t.IfJobs {
		ops = append(ops, compare.inspect)
	}
	if err := reads.prefetch(ops); err != nil {
		return plan, err
	}

	then, otherwise := newJobBranch(&reads), newJobBranch(&reads)
	holds := true
	for _, compare := range t.IfJobs {
		if !compare.want.Valid() {
			return plan, fmt.Errorf("%w: job state %q, must be none, pending or taken", client.ErrInvalid, compare.want)
		}
		ok, err := compare.holds(reads.ctx, then)
		if err != nil {
			return plan, err
		}
		if !ok {
			holds = false
			plan.unmet = &compare.inspect
		}
	}

	for _, op := range t.ThenJobs {
		res, err := op.apply(reads.ctx, then)
		if errors.Is(err, ErrNotTaken) {
			holds = false
		} else if err != nil {
			return plan, err
		}
		plan.thenResults = append(plan.thenResults, res)
	}
	for _, op := range t.ElseJobs {
		if op.action == ackJob {
			return plan, fmt.Errorf("%w: an ack is only supported in ThenJobs, because it implies a compare", client.ErrInvalid)
		}
		res, err := op.apply(reads.ctx, otherwise)
		if err != nil {
			return plan, err
		}
		plan.elseResults = append(plan.elseResults, res)
	}

	plan.txn = client.Txn{
		If:     slices.Clone(t.If),
		Then:   then.appendWrites(t.Then),
		Else:   otherwise.appendWrites(t.Else),
		Fences: t.Fences,
	}
	for _, key := range reads.keys {
		plan.txn.If = append(plan.txn.If, client.Guard(client.IfModRevision(key, client.Equal, reads.entries[key].ModRevision)))
	}
	for _, key := range reads.missing {
		plan.txn.If = append(plan.txn.If, client.Guard(client.IfMissing(key)))
	}
	if !holds {
		plan.txn.If = append(plan.txn.If, client.IfVersion(reads.keys[0], client.Less, 0)) // it never holds
	}
	return plan, nil
}

// jobBranch is the jobStore of one branch.
type jobBranch struct {
	*jobReads
	writes map[string]jobWrite
}

type jobWrite struct {
	op     client.Op
	result queue.Entry
}

func newJobBranch(reads *jobReads) jobBranch {
	return jobBranch{jobReads: reads, writes: make(map[string]jobWrite)}
}

func (b jobBranch) get(key string) (queue.Entry, error) {
	if w, ok := b.writes[key]; ok {
		return w.result, nil
	}
	return b.read(key)
}

func (b jobBranch) guessMissing(_ *Queue, key string) (queue.Entry, error) { return b.get(key) }

func (b jobBranch) Put(key string, value []byte, opts ...client.PutOption) error {
	b.writes[key] = jobWrite{op: opPutRecord(key, value, opts...), result: queue.Entry{Key: key, Value: value}}
	return nil
}

func (b jobBranch) Delete(key string) error {
	b.writes[key] = jobWrite{op: client.OpDelete(key)}
	return nil
}

// appendWrites returns ops followed by the writes of the branch.
func (b jobBranch) appendWrites(ops []client.Op) []client.Op {
	ops = slices.Clip(ops)
	for _, key := range slices.Sorted(maps.Keys(b.writes)) {
		ops = append(ops, b.writes[key].op)
	}
	return ops
}
