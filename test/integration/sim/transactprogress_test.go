package sim

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestReadOnlyTransactOnHotKey: a read-only Transact succeeds although one of its keys keeps changing, even if it
// outlasts any latch. On one shard it needs one retry at most.
func TestReadOnlyTransactOnHotKey(t *testing.T) {
	for _, tc := range []struct {
		name      string
		coldShard uint32
		pause     time.Duration
		maxRuns   int
	}{
		{"one shard", 1, 0, 2},
		{"one shard, slow", 1, 2500 * time.Millisecond, 2},
		{"two shards", 2, 0, 4},
		{"two shards, slow", 2, 2500 * time.Millisecond, 4},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
				hot, cold := tagOnShard(m, 1)+"hot", tagOnShard(m, tc.coldShard)
				defer keepPutting(t, c, hot)()
				put(t, cl, tagOnShard(m, 1), "")

				runs := 0
				_, err := cl.Transact(timeoutContext(t, 10*time.Second+4*tc.pause), func(tx *client.Tx) error {
					runs++
					if _, err := tx.Get(tagOnShard(m, 1)); err != nil {
						return err
					}
					for i := range 100 {
						if err := readPrefixIn(tx, fmt.Sprint(cold, i)); err != nil {
							return err
						}
					}
					time.Sleep(tc.pause)
					return readPrefixIn(tx, hot)
				})

				noError(t, err)
				if runs > tc.maxRuns {
					t.Errorf("got %d runs, want at most %d", runs, tc.maxRuns)
				}
			})
		})
	}
}

// TestSlowTransactOnHotKey: the latch of a Transact that writes outlasts a slow attempt, so one retry is enough.
func TestSlowTransactOnHotKey(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		hot := tagOnShard(m, 1) + "hot"
		defer keepPutting(t, c, hot)()

		for shard := uint32(1); shard <= 2; shard++ {
			runs := 0
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				runs++
				if err := readPrefixIn(tx, hot); err != nil {
					return err
				}
				time.Sleep(3500 * time.Millisecond)
				return tx.Put(tagOnShard(m, shard), nil)
			})
			if err != nil || runs != 2 {
				t.Errorf("a write to shard %d was not served in time: got %d runs and %v, want 2 and no error", shard, runs, err)
			}
		}
	})
}

// TestTransactRetryReadsOtherKeys: a retry is validated if it reads keys that the first attempt did not.
func TestTransactRetryReadsOtherKeys(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		tag := tagOnShard(m, 1)
		for _, extra := range []string{tag, tag + "c", tagOnShard(m, 2)} {
			runs := 0
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				runs++
				second := tag + "b"
				if runs > 1 {
					second = extra
				}
				noError(t, readPrefixIn(tx, tag+"a"))
				noError(t, readPrefixIn(tx, second))
				if runs < 3 {
					put(t, cl, second, "")
				}
				return nil
			})

			noError(t, err)
			if runs != 3 {
				t.Errorf("prefix %q: got %d runs, want 3", extra, runs)
			}
		}
	})
}

func readPrefixIn(tx *client.Tx, prefix string) error {
	for _, err := range tx.Range(client.Prefix(prefix)) {
		if err != nil {
			return err
		}
	}
	return nil
}

// keepPutting writes a key from another client until stop is called.
func keepPutting(t *testing.T, c *Cluster, key string) (stop func()) {
	cl := c.Connect("writer", client.Config{})
	var stopped atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		for ; !stopped.Load(); time.Sleep(50 * time.Millisecond) {
			if _, err := cl.Put(t.Context(), key, nil); err != nil {
				t.Error(err)
			}
		}
	})
	return func() {
		stopped.Store(true)
		writer.Wait()
	}
}
