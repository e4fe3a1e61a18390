package jsonapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/duration"
)

// Push adds a message to a queue.
type Push struct {
	Queue       string   `json:"queue"        yaml:"queue"`
	Value       *string  `json:"value"        yaml:"value"`
	Text        *string  `json:"text"         yaml:"text"`
	ValueBase64 *string  `json:"value_base64" yaml:"value_base64"`
	Priority    *Integer `json:"priority"     yaml:"priority"`
	Delay       *string  `json:"delay"        yaml:"delay"`
	At          *string  `json:"at"           yaml:"at"`
	Name        *string  `json:"name"         yaml:"name"`
	Replace     bool     `json:"replace"      yaml:"replace"`
}

// PutJob makes sure that a named job starts after the transaction; see concurrency.Queue.PutJob.
type PutJob struct {
	Queue       string   `json:"queue"        yaml:"queue"`
	Name        string   `json:"name"         yaml:"name"`
	Value       *string  `json:"value"        yaml:"value"`
	Text        *string  `json:"text"         yaml:"text"`
	ValueBase64 *string  `json:"value_base64" yaml:"value_base64"`
	Priority    *Integer `json:"priority"     yaml:"priority"`
	Delay       *string  `json:"delay"        yaml:"delay"`
	At          *string  `json:"at"           yaml:"at"`
}

func (p *PutJob) decode() (value []byte, opts []concurrency.PushOption, err error) {
	push := Push{Value: p.Value, Text: p.Text, ValueBase64: p.ValueBase64, Priority: p.Priority, Delay: p.Delay, At: p.At}
	return push.decode()
}

// Cancel deletes a named job. If a consumer has it, it does so only with Running.
type Cancel struct {
	Queue   string `json:"queue" yaml:"queue"`
	Name    string `json:"name"  yaml:"name"`
	Running bool   `json:"running" yaml:"running"`
}

// JobName selects a job.
type JobName struct {
	Queue string `json:"queue" yaml:"queue"`
	Name  string `json:"name"  yaml:"name"`
}

// JobStatus is the result of the operation job_state.
type JobStatus struct {
	State   concurrency.JobState `json:"state"`
	PushID  string               `json:"push_id,omitempty"`
	HasNext bool                 `json:"has_next,omitempty"` // the job is taken, and has a next one
}

// JobCompare holds if the name of a job is in a state.
type JobCompare struct {
	Queue   string               `json:"queue" yaml:"queue"`
	Name    string               `json:"name"  yaml:"name"`
	State   concurrency.JobState `json:"state" yaml:"state"`
	HasNext *bool                `json:"has_next" yaml:"has_next"`
	// ModRevision is that of a Job.
	ModRevision *Unsigned `json:"mod_revision" yaml:"mod_revision"`
}

func (c *Compare) checkJob() error {
	if *c != (Compare{Job: c.Job}) {
		return errors.New("job cannot be combined with other fields")
	}
	if !c.Job.State.Valid() {
		return fmt.Errorf("job state %q: must be none, pending or taken", c.Job.State)
	}
	return nil
}

// Ack acknowledges a message. It implies a compare that the message is in flight.
type Ack struct {
	Queue string `json:"queue" yaml:"queue"`
	ID    string `json:"id"    yaml:"id"`
}

func (o Op) isQueueOp() bool { return o.Push != nil || o.Ack != nil }

func (o Op) namesJob() bool {
	return o.Cancel != nil || o.PutJob != nil || o.JobState != nil || (o.Push != nil && o.Push.Name != nil)
}

// NamesJobs reports whether the transaction refers to a job by its name.
func (t *Txn) NamesJobs() bool {
	return slices.ContainsFunc(t.If, func(c Compare) bool { return c.Job != nil }) ||
		slices.ContainsFunc(t.Then, Op.namesJob) || slices.ContainsFunc(t.Else, Op.namesJob)
}

// isJobOp reports whether the operation becomes a concurrency.JobOp. An ack does if other operations may need the name that it frees.
func (o Op) isJobOp(txnNamesJobs bool) bool { return o.namesJob() || (o.Ack != nil && txnNamesJobs) }

func (p *Push) decode() (value []byte, opts []concurrency.PushOption, err error) {
	value, ok, err := decodeValue(p.Text, p.Value, p.ValueBase64)
	if err != nil {
		return nil, nil, err
	}
	if !ok {
		return nil, nil, errors.New("the value is missing")
	}

	if p.Replace && p.Name == nil {
		return nil, nil, errors.New("replace requires a name")
	}

	if p.At != nil {
		due, err := ParseDue(*p.At)
		if err != nil {
			return nil, nil, err
		}
		opts = append(opts, concurrency.PushAt(due))
	}
	if p.Priority != nil {
		opts = append(opts, concurrency.Priority(int(*p.Priority)))
	}
	if p.Delay != nil {
		delay, err := duration.Parse(*p.Delay)
		if err != nil {
			return nil, nil, fmt.Errorf("delay %q: %w", *p.Delay, err)
		}
		opts = append(opts, concurrency.PushDelay(delay))
	}
	return value, opts, nil
}

// ResolveQueueOps completes the result of ToClient with the operations on queues, whose keys depend on reads. Those on named jobs leave
// their branch, and auxiliary ones are appended to it; see Executed. If a read fails, the result is good only for ConfirmUnsent.
func (t *Txn) ResolveQueueOps(ctx context.Context, c *client.Client, txn client.Txn, opts ...concurrency.QueueOption) (concurrency.JobTxn, error) {
	r := queueResolver{txn: concurrency.JobTxn{Txn: txn}, namesJobs: t.NamesJobs()}
	if !r.namesJobs && !slices.ContainsFunc(t.Then, Op.isQueueOp) && !slices.ContainsFunc(t.Else, Op.isQueueOp) {
		return r.txn, nil
	}
	if n := max(len(t.If), len(t.Then)+len(t.Else)); n > client.MaxTxnOps {
		return concurrency.JobTxn{}, fmt.Errorf("txn: %w: %d operations or compares, the limit is %d", client.ErrInvalid, n, client.MaxTxnOps)
	}
	queues := make(map[string]*concurrency.Queue)
	r.queue = func(name string) *concurrency.Queue {
		if queues[name] == nil {
			queues[name] = concurrency.NewQueue(c, name, opts...)
		}
		return queues[name]
	}
	r.readErr = r.readAcks(ctx, c, t.Then)

	for _, compare := range t.If {
		if job := compare.Job; job != nil {
			holds := r.queue(job.Queue).IfJob(job.Name, job.State)
			if job.HasNext != nil {
				holds = holds.WithNext(*job.HasNext)
			}
			if job.ModRevision != nil {
				holds = holds.WithModRevision(uint64(*job.ModRevision))
			}
			r.txn.IfJobs = append(r.txn.IfJobs, holds)
		}
	}
	var err error
	r.txn.Then, r.txn.ThenJobs, err = r.resolveBranch(ctx, t.Then, txn.Then)
	if err != nil {
		return r.txn, err
	}
	r.txn.Else, r.txn.ElseJobs, err = r.resolveBranch(ctx, t.Else, txn.Else)
	return r.txn, cmp.Or(r.readErr, err)
}

// queueResolver is the state of a call of ResolveQueueOps.
type queueResolver struct {
	txn       concurrency.JobTxn
	namesJobs bool
	queue     func(name string) *concurrency.Queue
	readErr   error       // see writesOrPlaceholder
	acks      []client.Op // those of readAcks that writesOf has not used yet
}

// readAcks prepares the acks that do not become a concurrency.JobOp, and adds the compares that they imply.
func (r *queueResolver) readAcks(ctx context.Context, c *client.Client, then []Op) error {
	var acks []concurrency.JobOp
	for _, op := range then {
		if op.Ack != nil && !op.isJobOp(r.namesJobs) {
			acks = append(acks, r.queue(op.Ack.Queue).AckJobOp(op.Ack.ID))
		}
	}
	if len(acks) == 0 {
		return nil
	}

	inFlight, ops, err := concurrency.AckOps(ctx, c, acks)
	r.txn.If = append(r.txn.If, inFlight...)
	r.acks = ops
	return err
}

func (r *queueResolver) resolveBranch(ctx context.Context, branch []Op, converted []client.Op) (ops []client.Op, jobs []concurrency.JobOp, _ error) {
	var auxiliary []client.Op
	for i, op := range branch {
		switch {
		case op.isJobOp(r.namesJobs):
			job, err := r.jobOp(op)
			if err != nil {
				return nil, nil, err
			}
			jobs = append(jobs, job)
		case op.isQueueOp():
			writes := r.writesOrPlaceholder(ctx, op)
			ops = append(ops, writes[0])
			auxiliary = append(auxiliary, writes[1:]...)
		default:
			ops = append(ops, converted[i])
		}
	}
	return append(ops, auxiliary...), jobs, nil
}

func (r *queueResolver) jobOp(op Op) (concurrency.JobOp, error) {
	switch {
	case op.Ack != nil:
		return r.queue(op.Ack.Queue).AckJobOp(op.Ack.ID), nil
	case op.PutJob != nil:
		value, opts, err := op.PutJob.decode()
		return r.queue(op.PutJob.Queue).PutJobOp(op.PutJob.Name, value, opts...), err
	case op.Cancel != nil && op.Cancel.Running:
		return r.queue(op.Cancel.Queue).CancelJobOp(op.Cancel.Name, concurrency.CancelRunning()), nil
	case op.Cancel != nil:
		return r.queue(op.Cancel.Queue).CancelJobOp(op.Cancel.Name), nil
	case op.JobState != nil:
		return r.queue(op.JobState.Queue).JobStateOp(op.JobState.Name), nil
	}

	value, opts, err := op.Push.decode()
	if op.Push.Replace {
		return r.queue(op.Push.Queue).ReplaceJobOp(*op.Push.Name, value, opts...), err
	}
	return r.queue(op.Push.Queue).PushJobOp(*op.Push.Name, value, opts...), err
}

// writesOrPlaceholder is writesOf until that fails. A placeholder in the same queue then preserves the anchor of the transaction.
func (r *queueResolver) writesOrPlaceholder(ctx context.Context, op Op) (writes []client.Op) {
	if r.readErr == nil {
		writes, r.readErr = r.writesOf(ctx, op)
	}
	switch {
	case r.readErr == nil:
		return writes
	case op.Push != nil:
		return []client.Op{client.OpDelete(concurrency.QueuePrefix(op.Push.Queue))}
	default:
		return []client.Op{client.OpDelete(concurrency.QueuePrefix(op.Ack.Queue))}
	}
}

// writesOf returns the writes of a push or an ack.
func (r *queueResolver) writesOf(ctx context.Context, op Op) ([]client.Op, error) {
	if op.Push != nil {
		value, opts, err := op.Push.decode()
		if err != nil {
			return nil, err
		}
		return r.queue(op.Push.Queue).PushOps(ctx, value, opts...)
	}

	ack := r.acks[0]
	r.acks = r.acks[1:]
	return []client.Op{ack}, nil
}

// ExecutedOp is an operation with its result.
type ExecutedOp struct {
	Op
	Result client.OpResult
	Job    concurrency.JobResult // of a push, or of an operation on a name
}

// Executed matches the results of a transaction from ResolveQueueOps with the operations of its executed branch.
func (t *Txn) Executed(res concurrency.JobTxnResult) (ops []ExecutedOp) {
	namesJobs := t.NamesJobs()
	for _, op := range t.ExecutedOps(res.Succeeded) {
		executed := ExecutedOp{Op: op, Job: concurrency.JobResult{Pushed: op.Push != nil}}
		if op.isJobOp(namesJobs) {
			executed.Job = res.Jobs[0]
			if op.JobState == nil {
				executed.Job.PushID = "" // an unnamed push reports none either
			}
			res.Jobs = res.Jobs[1:]
		} else if len(res.Results) > 0 {
			executed.Result = res.Results[0]
			res.Results = res.Results[1:]
		}
		ops = append(ops, executed)
	}
	return ops
}
