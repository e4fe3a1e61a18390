package sim

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestTransactSeesUnresolvedWrite: the second read of a Transact sees an acknowledged cross-shard write that its shard
// has not resolved yet.
func TestTransactSeesUnresolvedWrite(t *testing.T) {
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepSendDecision {
			time.Sleep(50 * time.Millisecond)
		}
	}
	withSettledCluster(t, Config{OnTxnStep: delayDecision}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		c.setSyncDelays(2 * time.Millisecond)
		a, b := tagOnShard(m, 1), tagOnShard(m, 2)
		put(t, cl, b+"name", "x")

		// In the first iteration, a stale read makes the function fail. Later, it returns the previous balance.
		for i := range 20 {
			want := fmt.Sprint(i)
			_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpPut(a+"balance", nil), client.OpPut(b+"balance", []byte(want))}})
			noError(t, err)

			var got client.KeyValue
			_, err = cl.Transact(t.Context(), func(tx *client.Tx) (err error) {
				if i%2 == 0 {
					_, err = tx.Get(b + "name")
				} else {
					for _, rangeErr := range tx.Range(client.Prefix(b + "n")) {
						err = rangeErr
					}
				}
				if err != nil {
					return err
				}

				got, err = tx.Get(b + "balance")
				return err
			})
			noError(t, err)
			if string(got.Value) != want {
				t.Errorf("got balance %q, want %q", got.Value, want)
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
}

// TestTransactWhileShardsMerge: reads of two shards are validated even if one shard owns both keys by the commit.
func TestTransactWhileShardsMerge(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "key")
		put(t, cl, keys[2], "old")
		put(t, cl, keys[1], "x")
		time.Sleep(time.Second)
		put(t, cl, keys[2], "new")

		var got client.KeyValue
		merge := sync.OnceFunc(func() { removeShardAndWait(t, cl, 2, 1) })
		_, err := cl.Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) (err error) {
			if _, err := tx.Get(keys[1]); err != nil {
				return err
			}
			got, err = tx.Get(keys[2])
			merge()
			return err
		})

		noError(t, err)
		if string(got.Value) != "new" {
			t.Errorf("got %q, want the value that was written before the call", got.Value)
		}
	})
}

// TestTransactHidesUnvalidatedError: the function's error may rest on a stale read, so Transact does not return it if the
// reads cannot be validated.
func TestTransactHidesUnvalidatedError(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "key")
		put(t, cl, keys[1], "x")
		time.Sleep(time.Second)
		put(t, cl, keys[2], "acknowledged")

		var readErr error
		_, err := c.Connect("reader", client.Config{}).Transact(t.Context(), func(tx *client.Tx) error {
			_, err := tx.Get(keys[1])
			noError(t, err)
			_, readErr = tx.Get(keys[2])
			forEachLink([]string{"reader"}, c.Names(), c.Net.Block)
			return readErr
		})
		c.Net.Heal()

		if !errors.Is(readErr, client.ErrNotFound) {
			t.Fatalf("the second read returned %v, want a stale ErrNotFound", readErr)
		}
		if err == nil || errors.Is(err, client.ErrNotFound) {
			t.Errorf("got %v, want the failure of the validation", err)
		}
	})
}

// readInTransact returns the keys that exist. It calls between after the first read of the first attempt.
func readInTransact(t *testing.T, cl *client.Client, between func(), keys ...string) (found []string) {
	t.Helper()
	between = sync.OnceFunc(between)
	_, err := cl.Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) error {
		found = nil
		for _, key := range keys {
			_, err := tx.Get(key)
			if err == nil {
				found = append(found, key)
			} else if !errors.Is(err, client.ErrNotFound) {
				return err
			}
			between()
		}
		return nil
	})
	noError(t, err)
	return found
}

// TestTransactReadOrder: a Transact that sees a write also sees an earlier one on another shard, even if both happen between its
// reads, only the later one is below its revision, and the client gets a newer mark meanwhile.
func TestTransactReadOrder(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "k/")
		reader, second := c.Connect("reader", client.Config{}), c.Connect("second", client.Config{})
		put(t, second, tagOnShard(m, 2), "")
		wantKeys(t, reader, nil, "k/")

		behind := c.leaderOfShard(2)
		for _, host := range c.NamesExcept(behind) {
			c.Net.SetLatency(host, behind, 80*time.Millisecond)
		}
		time.Sleep(time.Second)
		c.JumpClock(c.leaderOfShard(1), time.Second)
		put(t, cl, tagOnShard(m, 1), "")

		got := readInTransact(t, reader, func() {
			put(t, cl, keys[1], "")
			put(t, second, keys[2], "")
			wantKeys(t, reader, nil, "other/")
		}, keys[1], keys[2])
		if slices.Equal(got, []string{keys[2]}) {
			t.Errorf("got %q, want the first write along with the second", got)
		}
	})
}

// TestTransactBelowMark: a Transact sees an acknowledged write that the client's mark covers, but that is above the revision of
// its first read.
func TestTransactBelowMark(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "k/")
		put(t, cl, keys[1], "")
		time.Sleep(time.Second)
		put(t, cl, keys[2], "")
		wantKeys(t, cl, nil, "other/")

		want := []string{keys[1], keys[2]}
		if got := readInTransact(t, cl, func() {}, want...); !slices.Equal(got, want) {
			t.Errorf("got %q, want the acknowledged keys %q", got, want)
		}
	})
}
