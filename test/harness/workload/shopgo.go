package workload

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/history"
)

// This file sends the requests of the shop through the Go client.

// The values of a marker.
const (
	thenBranch = "then"
	elseBranch = "else"
)

func (v shopVisit) executeInGo(ctx context.Context, o *shopOp) {
	timeout := v.shop.CallTimeout
	isImpatient := v.Rand.IntN(8) == 0
	if isImpatient {
		timeout = time.Duration(v.Rand.Int64N(int64(v.shop.Pause / 5)))
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	send := v.callQueue
	o.via = "a method of Queue"
	if o.isTxn && o.ifState == "" && v.Rand.IntN(2) == 0 {
		send = v.transact
		o.via = "Transact"
	} else if o.isTxn {
		send = v.commitJobTxn
		o.via = "JobTxn"
	}
	err := send(ctx, o)

	switch bound, isSoldOut := errors.AsType[*client.BoundError](err); {
	case err == nil:
		o.outcome = shopExecuted
	case errors.Is(err, client.ErrOutcomeUnknown), history.WasExecuted(err):
		o.outcome = shopUnknown
	case isSoldOut:
		o.outcome = shopSoldOut
		o.soldOut = bound.Key
	default:
		o.outcome = shopRejected
	}

	if err != nil && isImpatient {
		err = errors.Join(err, history.ErrProvoked)
	}
	v.record(err)
}

func (o *shopOp) pushOption() concurrency.PushOption {
	if !o.due.IsZero() {
		return concurrency.PushAt(o.due)
	}
	return concurrency.PushDelay(o.delay)
}

func (v shopVisit) callQueue(ctx context.Context, o *shopOp) (err error) {
	switch o.action {
	case pushJob:
		o.pushed, err = v.queue.PushJob(ctx, o.name, []byte(o.payload()), o.pushOption())
	case replaceJob:
		o.found, err = v.queue.ReplaceJob(ctx, o.name, []byte(o.payload()), o.pushOption())
		o.pushed = o.found != concurrency.JobTaken
	case cancelJob:
		o.found, err = v.queue.CancelJob(ctx, o.name)
	case inspectJob:
		o.found, err = v.queue.JobState(ctx, o.name)
	case noJobAction:
		err = v.queue.Ack(ctx, o.ack)
	}
	return err
}

func (v shopVisit) transact(ctx context.Context, o *shopOp) error {
	o.sums = make([]int64, len(o.increments))
	_, err := v.Client.Transact(ctx, func(tx *client.Tx) error {
		err := tx.Put(v.round.markerKey(o.id), []byte(thenBranch))
		for i, increment := range o.increments {
			err = errors.Join(err, tx.Increment(increment.key, increment.add, client.Min(0), client.SumInto(&o.sums[i])))
		}
		if o.hasReceipt {
			err = errors.Join(err, tx.Put(v.round.receiptKey(o.id), nil))
		}
		if o.ack != "" {
			err = errors.Join(err, v.queue.AckTx(tx, o.ack))
		}
		if err != nil {
			return err
		}

		switch o.action {
		case pushJob:
			o.pushed, err = v.queue.PushJobTx(tx, o.name, []byte(o.payload()), o.pushOption())
		case replaceJob:
			o.found, err = v.queue.ReplaceJobTx(tx, o.name, []byte(o.payload()), o.pushOption())
			o.pushed = o.found != concurrency.JobTaken
		case cancelJob:
			o.found, err = v.queue.CancelJobTx(tx, o.name)
		default:
		}
		return err
	})
	return err
}

func (v shopVisit) commitJobTxn(ctx context.Context, o *shopOp) error {
	var txn concurrency.JobTxn
	txn.Then = []client.Op{client.OpPut(v.round.markerKey(o.id), []byte(thenBranch))}
	txn.Else = []client.Op{client.OpPut(v.round.markerKey(o.id), []byte(elseBranch))}
	for _, increment := range o.increments {
		txn.Then = append(txn.Then, client.OpIncrement(increment.key, increment.add, client.Min(0)))
	}
	if o.hasReceipt {
		txn.Then = append(txn.Then, client.OpPut(v.round.receiptKey(o.id), nil))
	}
	if o.ifState != "" {
		txn.IfJobs = append(txn.IfJobs, v.queue.IfJob(o.name, o.ifState))
	}
	if o.ack != "" {
		txn.ThenJobs = append(txn.ThenJobs, v.queue.AckJobOp(o.ack))
	}
	switch o.action {
	case pushJob:
		txn.ThenJobs = append(txn.ThenJobs, v.queue.PushJobOp(o.name, []byte(o.payload()), o.pushOption()))
	case replaceJob:
		txn.ThenJobs = append(txn.ThenJobs, v.queue.ReplaceJobOp(o.name, []byte(o.payload()), o.pushOption()))
	case cancelJob:
		txn.ThenJobs = append(txn.ThenJobs, v.queue.CancelJobOp(o.name))
	default:
	}

	res, err := txn.Commit(ctx, v.Client)
	o.ranElse = !res.Succeeded
	if err != nil || o.ranElse {
		return err
	}
	for _, result := range res.Results[1 : 1+len(o.increments)] {
		o.sums = append(o.sums, result.Sum)
		err = cmp.Or(err, result.Err)
	}
	if o.action != noJobAction {
		job := res.Jobs[len(res.Jobs)-1]
		o.found = job.Found
		o.pushed = job.Pushed
	}
	return err
}
