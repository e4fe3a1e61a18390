package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestTransactKeepsUncertainError: at its deadline, Transact does not replace an error that leaves the outcome open by
// ErrConflict, which promises that nothing was written.
func TestTransactKeepsUncertainError(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for _, want := range []error{client.ErrOutcomeUnknown, client.ErrRequestExpired, client.ErrAnswerLost} {
			put(t, cl, "key", "old")
			ctx, conflicted := timeoutContext(t, time.Second), false
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				if conflicted {
					<-ctx.Done()
					return want
				}

				_, err := tx.Get("key")
				noError(t, err)
				put(t, cl, "key", "new")
				conflicted = true
				return tx.Put("key", nil)
			})
			if !errors.Is(err, want) || errors.Is(err, client.ErrConflict) {
				t.Errorf("got %v, want %v", err, want)
			}
		}
	})
}

// TestIncrementWithLostResponse: an executed Increment does not run again if its response is lost and the key's lease is
// revoked, whether or not the client learns the outcome in time.
func TestIncrementWithLostResponse(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, worker := t.Context(), c.Connect("worker", client.Config{})
		c.setSyncDelays(50 * time.Millisecond)
		defer c.setSyncDelays(0)

		for timeout, want := range map[time.Duration]error{time.Minute: nil, 40 * time.Millisecond: client.ErrOutcomeUnknown} {
			lease, err := worker.Grant(ctx, time.Minute)
			noError(t, err)
			_, err = worker.Put(ctx, "counter", []byte("7"), client.WithLease(lease))
			noError(t, err)

			result := make(chan error, 1)
			go func() {
				_, err := worker.Increment(timeoutContext(t, timeout), "counter", 1)
				result <- err
			}()
			time.Sleep(25 * time.Millisecond)
			c.Net.Block("n1", "worker")
			noError(t, cl.Revoke(ctx, lease))
			c.Net.ResetConns("n1", "worker")
			c.Net.Heal()

			if err := <-result; !errors.Is(err, want) {
				t.Errorf("timeout %v: got %v, want %v", timeout, err, want)
			}
			if kv, err := cl.Get(ctx, "counter"); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("timeout %v: got %q and error %v, want ErrNotFound", timeout, kv.Value, err)
			}
		}
	})
}
