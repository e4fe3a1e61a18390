package sim

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// reschedule follows the manual, and returns the value that each run has read. meanwhile runs before the first commit.
func (l *nextJobLab) reschedule(meanwhile func()) (seen []string) {
	l.t.Helper()
	_, err := l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
		if err := concurrency.Prefetch(tx, l.queue.JobStateOp("job")); err != nil {
			return err
		}
		job, err := l.queue.GetJobTx(tx, "job")
		if err == nil && job.State == concurrency.JobPending {
			_, err = l.queue.ReplaceJobTx(tx, "job", job.Value, concurrency.Priority(job.Priority), concurrency.PushDelay(time.Hour))
		}
		seen = append(seen, string(job.Value))
		if len(seen) == 1 {
			meanwhile()
		}
		return err
	})
	noError(l.t, err)
	return seen
}

// TestRescheduleJob: a transaction that has read a job neither overwrites its replacement nor revives it.
func TestRescheduleJob(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		l.put("next", concurrency.JobTaken)
		l.ack()
		for _, values := range [][]string{{"next", "second"}, {"second", "third"}} {
			seen := l.reschedule(func() { l.put(values[1], concurrency.JobPending, concurrency.Priority(3)) })
			if job := l.getJob(); !slices.Equal(seen, values) || string(job.Value) != values[1] || job.Priority != 3 || job.Due.IsZero() {
				l.t.Errorf("read %q and left %+v, want %q and the last one delayed with priority 3", seen, job, values)
			}
		}

		l.put("last", concurrency.JobPending)
		if seen := l.reschedule(func() { l.wantLast("last") }); !slices.Equal(seen, []string{"last", ""}) {
			l.t.Errorf("read %q, want the job and then none", seen)
		}
		l.wantEmpty()
	})
}

// TestGetJobAfterOwnWrite: a transaction cannot read a job that it has written, but sees that it has deleted one.
func TestGetJobAfterOwnWrite(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		for _, name := range []string{"job", "free"} {
			_, err := l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
				return errors.Join(errorOf(l.queue.PutJobTx(tx, name, []byte("new"))), errorOf(l.queue.GetJobTx(tx, name)))
			})
			if !errors.Is(err, client.ErrInvalid) {
				l.t.Errorf("get after a put of %q: got %v, want ErrInvalid", name, err)
			}
		}

		_, err := l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
			ackErr := l.queue.AckTx(tx, l.taken.ID)
			job, err := l.queue.GetJobTx(tx, "job")
			return errors.Join(ackErr, wantResult(job.State, err)(concurrency.JobNone))
		})
		noError(l.t, err)
		l.wantEmpty()
	})
}

// TestCompareJobRevision: the comparison fails after each change of a job, also one that keeps its state and its push ID.
func TestCompareJobRevision(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		ctx := l.t.Context()
		holds := func(job concurrency.JobInfo) bool {
			line := fmt.Sprintf(`POST txn {"if":[{"job":{"queue":"retried","name":"job","state":%q,"mod_revision":%d}}]}`, job.State, job.ModRevision)
			body := keyedRequest{line: line}.want(l.t, l.cluster, "n1", http.StatusOK).body
			return strings.Contains(strings.Join(strings.Fields(body), ""), `"succeeded":true`)
		}
		putNext := func() { l.put("next", concurrency.JobTaken) }

		l.take("retried", 5 /* maxAttempts */)
		for i, change := range []func(){
			putNext,
			putNext,
			l.ack,
			func() { // one next job without a push ID follows another
				l.taken = l.wantPop("next")
				putNext()
				l.ack()
			},
			func() { l.put("put", concurrency.JobPending) },
			func() { noError(l.t, errorOf(l.queue.ReplaceJob(ctx, "job", []byte("replaced")))) },
			func() { noError(l.t, l.queue.Nack(ctx, l.wantPop("replaced").ID)) },
		} {
			job := l.getJob()
			before := holds(job)
			change()
			if after := holds(job); !before || after {
				l.t.Errorf("change %d: the comparison is %t before it and %t after it, want true and false", i, before, after)
			}
		}
	})
}

// TestNamedJobSizes checks what the manual says that the calls on a delayed job count toward the limit of a transaction.
func TestNamedJobSizes(t *testing.T) {
	withTakenJob(t, Config{Nodes: 1}, func(l *nextJobLab) {
		later := concurrency.PushDelay(time.Hour)
		noError(l.t, errorOf(l.queue.PushJob(l.t.Context(), "delayed", nil, later)))
		for _, c := range []struct {
			size int
			call func(*client.Tx) error
		}{
			{4, func(tx *client.Tx) error { return errorOf(l.queue.PushJobTx(tx, "free", nil, later)) }},
			{5, func(tx *client.Tx) error { return errorOf(l.queue.CancelJobTx(tx, "delayed")) }},
			{8, func(tx *client.Tx) error { return errorOf(l.queue.PutJobTx(tx, "delayed", nil, later)) }},
			{8, func(tx *client.Tx) error { return errorOf(l.queue.ReplaceJobTx(tx, "delayed", nil, later)) }},
		} {
			_, err := l.client.Transact(l.t.Context(), func(tx *client.Tx) error {
				for i := range client.MaxTxnOps + 1 - c.size {
					noError(l.t, tx.Put(fmt.Sprint("filler/", i), nil))
				}
				return c.call(tx)
			})
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), fmt.Sprint(client.MaxTxnOps+1, " operations")) {
				l.t.Errorf("a call of size %d: got %v, want one operation too many", c.size, err)
			}
		}
	})
}
