package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// withCompactedResult runs a write from the host "worker" on the node n1. It drops the response, and compacts the history
// before the client can retry.
func withCompactedResult(t *testing.T, c *Cluster, admin *client.Client, write func() error) error {
	t.Helper()
	c.Net.Block("n1", "worker")
	result := make(chan error, 1)
	go func() { result <- write() }()
	time.Sleep(200 * time.Millisecond)

	put(t, admin, "other", "x")
	_, err := admin.Admin().Compact(t.Context(), client.Compaction{})
	noError(t, err)
	c.Net.ResetConns("n1", "worker")
	c.Net.Heal()
	return <-result
}

// TestQueueResultsCompacted: Ack and DropDead do not report a message as missing if they have deleted it.
func TestQueueResultsCompacted(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, s := t.Context(), openSession(t, c.Connect("worker", client.Config{}))
		defer s.Close(ctx)
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		deliver := func() string {
			noError(t, q.Push(ctx, nil))
			m, err := q.TryPop(ctx)
			noError(t, err)
			return m.ID
		}

		id := deliver()
		ack := func() error { return q.Ack(ctx, id) }
		if err := withCompactedResult(t, c, cl, ack); err != nil {
			t.Errorf("Ack: got %v, want success", err)
		}

		id = deliver()
		noError(t, q.Renew(ctx, id))
		if err := withCompactedResult(t, c, cl, ack); err != nil {
			t.Errorf("Ack after Renew: got %v, want success", err)
		}

		noError(t, q.Nack(ctx, deliver()))
		dead, err := q.Dead(ctx, 1)
		noError(t, err)
		err = withCompactedResult(t, c, cl, func() error {
			_, err := q.DropDead(ctx, dead[0].ID)
			return err
		})
		if err != nil {
			t.Errorf("DropDead: got %v, want success", err)
		}
	})
}

// TestSettleCompactedPrev: Settle does not report a compacted previous value as a key that did not exist.
func TestSettleCompactedPrev(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		worker := c.Connect("worker", client.Config{})
		for _, tc := range []struct {
			key  string
			opts []client.PutOption
			want error
		}{
			{"existing", []client.PutOption{client.WithPrev()}, client.ErrAnswerLost},
			{"existing", nil, nil},
			{"new", []client.PutOption{client.WithPrev()}, nil},
		} {
			put(t, worker, "existing", "old")
			err := withCompactedResult(t, c, cl, func() error {
				_, err := worker.Put(timeoutContext(t, 100*time.Millisecond), tc.key, nil, tc.opts...)
				return err
			})
			unknown, ok := errors.AsType[*client.OutcomeUnknownError](err)
			if !ok {
				t.Fatalf("got %v, want an unknown outcome", err)
			}

			settled, err := unknown.Settle(t.Context())
			noError(t, err)
			if !settled.Executed || !errors.Is(settled.Err, tc.want) {
				t.Errorf("%s key, %d options: got %+v, want an executed write with error %v", tc.key, len(tc.opts), settled, tc.want)
			}
		}
	})
}

// TestFencedConditionCompacted: a fenced write does not report a key as missing if the version that failed its condition
// is compacted.
func TestFencedConditionCompacted(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, worker := t.Context(), c.Connect("worker", client.Config{})
		grant, err := worker.AcquireLock(ctx, "lock", client.LockRequest{TTL: time.Minute})
		noError(t, err)
		put(t, worker, "other", "old")

		err = withCompactedResult(t, c, cl, func() error {
			_, err := worker.Put(ctx, "other", nil, client.IfRevision(0), client.WithFence("lock", grant.Token))
			return err
		})
		if failed, ok := errors.AsType[*client.ConditionError](err); !ok || failed.Revision == 0 {
			t.Errorf("got %v, want a ConditionError with the key's revision", err)
		}
	})
}
