package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

// TestCostOfAnAck: however a job is acknowledged, it costs two log commands, its take and its ack, and no linearizable read.
func TestCostOfAnAck(t *testing.T) {
	const jobs = 40
	type handler func(context.Context, *client.Client, *concurrency.Queue, concurrency.Message) error
	leaveToWorker := func(context.Context, *client.Client, *concurrency.Queue, concurrency.Message) error {
		return nil
	}
	for name, tc := range map[string]struct {
		isNamed bool
		handle  handler
	}{
		"by the worker": {handle: leaveToWorker},
		"with a name":   {isNamed: true, handle: leaveToWorker},
		"by the handler": {handle: func(ctx context.Context, _ *client.Client, q *concurrency.Queue, m concurrency.Message) error {
			return q.Ack(ctx, m.ID)
		}},
		"in a transaction": {handle: func(ctx context.Context, cl *client.Client, q *concurrency.Queue, m concurrency.Message) error {
			return errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return errors.Join(tx.Put("{jobs}/result", m.Value), q.AckTx(tx, m.ID)) }))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withQueueCluster(t, 3, func(t *testing.T, c *Cluster, s *concurrency.Session) {
				q := s.Queue("jobs")
				for i := range jobs {
					if tc.isNamed {
						pushNamed(t, q, fmt.Sprint(i), true)
					} else {
						noError(t, q.Push(t.Context(), nil))
					}
				}
				wantCostOfAcks(t, c, jobs, func() {
					w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error { return tc.handle(ctx, s.Client(), q, m) })
					time.Sleep(5 * time.Second)
					w.stopWithoutErrors()
				})
				wantQueueDepth(t, q, concurrency.Depth{})
				wantNoQueueKeys(t, s.Client())
			})
		})
	}

	t.Run("in a transaction over HTTP", func(t *testing.T) {
		withQueueCluster(t, 3, func(t *testing.T, c *Cluster, s *concurrency.Session) {
			q := s.Queue("jobs")
			pushNumbered(t, s, q, jobs)
			wantCostOfAcks(t, c, jobs, func() {
				for i := range jobs {
					ack := keyedRequest{line: fmt.Sprintf(`POST txn {"then":[{"ack":{"queue":"jobs","id":%q}}]}`, popJob(t, q, fmt.Sprint(i)).ID)}
					ack.want(t, c, "n1", http.StatusOK)
				}
			})
			wantNoQueueKeys(t, s.Client())
		})
	})
}

// wantCostOfAcks allows for the background work of the nodes, and for the pop that finds the queue empty.
func wantCostOfAcks(t *testing.T, c *Cluster, jobs float64, consume func()) {
	t.Helper()
	count := func() (commands, reads float64) {
		for _, node := range c.Names() {
			reads += c.Metric(node, "kvd_peer_read_rounds_total", "")
		}
		return c.Metric("n1", "kvd_fsm_commands_total", "1"), reads
	}
	commandsBefore, readsBefore := count()
	consume()
	commands, reads := count()
	if got := (commands - commandsBefore) / jobs; got > 2.25 {
		t.Errorf("got %.2f log commands per job, want 2", got)
	}
	if got := (reads - readsBefore) / jobs; got > 0.5 {
		t.Errorf("got %.2f quorum checks per job, want none", got)
	}
}

// TestAckSparesNameOfAnotherJob: a producer can write the record from which a delivery gets its name.
func TestAckSparesNameOfAnotherJob(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNamed(t, q, "forged", true)
		record := queue.PrefixOf("jobs").NameKey(onlyMessage(t, q, concurrency.StateWaiting).ID)
		noError(t, errorOf(s.Client().Put(t.Context(), record, []byte("victim"), client.AllowReserved())))
		pushNamed(t, q, "victim", true, concurrency.PushDelay(time.Hour))

		w := startWorker(t, q, func(context.Context, concurrency.Message) error { return nil })
		time.Sleep(5 * time.Second)
		w.stopWithoutErrors()
		wantQueueDepth(t, q, concurrency.Depth{Delayed: 1})
		if state, err := q.JobState(t.Context(), "victim"); state != concurrency.JobPending || err != nil {
			t.Errorf("the other job has lost its name: got the state %q and error %v, want pending", state, err)
		}
	})
}

// TestWorkAcksAfterFailedTransaction: an ack that has not committed leaves the job to the worker.
func TestWorkAcksAfterFailedTransaction(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs")
		pushNumbered(t, s, q, 1)
		w := startWorker(t, q, func(ctx context.Context, m concurrency.Message) error {
			_, err := s.Client().Transact(ctx, func(tx *client.Tx) error {
				return errors.Join(q.AckTx(tx, m.ID), tx.Increment("stock", -1, client.Min(0)))
			})
			if errors.Is(err, client.ErrOutOfBounds) {
				return nil
			}
			return fmt.Errorf("got %w, want ErrOutOfBounds", err)
		})
		time.Sleep(time.Second)
		w.stopWithoutErrors()
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}
