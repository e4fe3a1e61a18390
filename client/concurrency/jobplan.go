package concurrency

import (
	"context"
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
}

func (t JobTxn) plan(reads jobReads) (plan jobPlan, err error) {
	reads.entries = make(map[string]queue.Entry)
	then, otherwise := newJobBranch(&reads), newJobBranch(&reads)
	holds := true
	for _, compare := range t.IfJobs {
		if !compare.want.Valid() {
			return plan, fmt.Errorf("%w: job state %q, must be none, pending or taken", client.ErrInvalid, compare.want)
		}
		res, err := compare.inspect.apply(reads.ctx, then)
		if err != nil {
			return plan, err
		}
		holds = holds && res.Found == compare.want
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
		plan.txn.If = append(plan.txn.If, client.Guard(key, reads.entries[key].ModRevision))
	}
	for _, key := range reads.missing {
		plan.txn.If = append(plan.txn.If, client.Guard(key, 0 /* modRevision */))
	}
	if !holds {
		plan.txn.If = append(plan.txn.If, client.IfVersion(reads.keys[0], client.Less, 0)) // it never holds
	}
	return plan, nil
}

// jobReads are the reads of a plan.
type jobReads struct {
	ctx        context.Context //nolint:containedctx // scoped to one call of JobTxn.Commit
	client     *client.Client
	assumeFree bool   // all keys count as missing, without a read
	revision   uint64 // 0: each read is of the present
	rejections uint64 // of earlier attempts; all runs of an idempotent request agree on it

	keys    []string // in the order of the reads
	entries map[string]queue.Entry
	missing []string // see AssumeMissing
	pushes  uint64
}

func (r *jobReads) read(key string) (e queue.Entry, err error) {
	e, known := r.entries[key]
	switch {
	case known:
		return e, nil
	case r.revision != 0:
		e, err = entryOf(r.client.Get(r.ctx, key, client.AtRevision(r.revision)))
	case !r.assumeFree:
		e, err = entryOf(r.client.Get(r.ctx, key))
	}
	e = withoutPayload(e)
	r.keys = append(r.keys, key)
	r.entries[key] = e
	return e, err
}

// withoutPayload drops the payload of a message. A plan needs none, and would otherwise hold one for each of its jobs.
func withoutPayload(e queue.Entry) queue.Entry {
	_, _, isMessage := queue.StateOf(e.Key)
	if attempts, _, err := queue.Decode(e.Value); isMessage && err == nil {
		e.Value = queue.Encode(attempts, nil /* payload */)
	}
	return e
}

// maxRereadKeys bounds the messages that scan holds at a time.
const maxRereadKeys = 8

func (r *jobReads) AssumeMissing(key string) error {
	r.missing = append(r.missing, key)
	return nil
}

func (r *jobReads) scan(q *Queue, use func(queue.Reader) error) error {
	if r.revision != 0 {
		return use(q.reader(r.ctx, client.AtRevision(r.revision)))
	}

	// A message that has only moved between two reads needs no scan.
	for keys := range slices.Chunk(r.keys, maxRereadKeys) {
		current, err := r.client.GetMany(r.ctx, keys)
		if err != nil {
			return err
		}
		for _, key := range keys {
			if current.KVs[key].ModRevision != r.entries[key].ModRevision {
				return errJobChanged
			}
		}
	}
	return q.withSnapshot(r.ctx, use)
}

func (r *jobReads) peek(q *Queue) queue.Reader {
	if r.revision != 0 {
		return q.reader(r.ctx, client.AtRevision(r.revision))
	}
	return q.reader(r.ctx)
}

func (r *jobReads) sequence(next uint64) uint64 {
	seed, ok := client.IdempotentSeed(r.ctx)
	if !ok {
		return next
	}
	r.pushes++
	return seed + r.rejections*client.MaxTxnOps + r.pushes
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

func (b jobBranch) Put(key string, value []byte, opts ...client.PutOption) error {
	b.writes[key] = jobWrite{op: client.OpPut(key, value, opts...), result: queue.Entry{Key: key, Value: value}}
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
