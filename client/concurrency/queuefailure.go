package concurrency

import (
	"cmp"
	"context"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file decides what a settlement records about a failure. It reads what it needs together with the message, in the same request.

// failureKeys returns the timer of a delivery that has failed, which names its worker, and its previous error. Those that cannot exist
// or do not matter are "".
func (q *Queue) failureKeys(d *delivery) (timer, previous string) {
	if d.Action != ActionFail {
		return "", ""
	}
	timer, _ = q.timerAt(d.ID, d.key)
	if d.MaxAttempts > 0 && queue.AttemptOf(d.ID) >= d.MaxAttempts {
		previous = q.prefix.PossibleLastError(d.ID)
	}
	return timer, previous
}

// failureReads returns the gets for the failureKeys of deliveries.
func failureReads(deliveries []*delivery) (gets []client.Op) {
	for _, d := range deliveries {
		timer, previous := d.queue.failureKeys(d)
		for _, key := range []string{timer, previous} {
			if key != "" {
				gets = append(gets, client.OpGet(key))
			}
		}
	}
	return gets
}

// setFailures sets the records of the deliveries that have failed, given the results of failureReads.
func (q *Queue) setFailures(ctx context.Context, deliveries []*delivery, results []client.OpResult) error {
	recordsWorkers, err := q.client.Internal().HasLevel(ctx, level.FailureWorkers)
	if err != nil {
		return err
	}
	values := make(map[string][]byte)
	for _, r := range results {
		if r.KV != nil {
			values[r.KV.Key] = r.KV.Value
		}
	}

	for _, d := range deliveries {
		timer, previous := d.queue.failureKeys(d)
		if timer == "" {
			continue
		}
		d.previousFailure = queue.DecodeFailure(values[previous])
		d.failure = q.failureOf(d, string(values[timer]))
		if !recordsWorkers {
			d.failure.Worker = ""
		}
	}
	return nil
}

// failureOf returns the record of a failure. holder is the worker that has the delivery, or "" if that is anonymous or has timed out.
func (q *Queue) failureOf(d *delivery, holder string) queue.Failure {
	cause := d.previousFailure
	isByOperator := d.MaxAttempts == 1 && (q.worker == "" || (holder != "" && holder != q.worker))
	switch {
	case cause.Reason != "" && d.Reason == "":
		return cause
	case cause.Reason != "" && isByOperator:
		return queue.Failure{Reason: reasonWithCause(d.Reason, cause.Reason), Worker: cause.Worker}
	}
	return queue.Failure{Reason: storedReason(d.Reason), Worker: cmp.Or(holder, q.worker)}
}

// reasonWithCause returns an operator's reason, followed by the last error of the job. If they exceed MaxReasonSize, it shortens the error
// in the middle, because a command prints its error last.
func reasonWithCause(reason, cause string) string {
	const separator, gap = ": ", "…"
	half := (MaxReasonSize - len(reason+separator+gap)) / 2
	if len(reason+separator+cause) > MaxReasonSize && half > 0 {
		cause = strings.ToValidUTF8(cause[:half], "") + gap + strings.ToValidUTF8(cause[len(cause)-half:], "")
	}
	return storedReason(reason + separator + cause)
}
