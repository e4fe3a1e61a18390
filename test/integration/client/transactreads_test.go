package client_test

import (
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestTransactIdleShard: a transaction that only reads several shards needs few attempts, whichever of the shards is
// idle.
func TestTransactIdleShard(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)

		for _, pair := range [][2]string{{"a", "h"}, {"h", "a"}} {
			for _, key := range pair {
				if _, err := cl.Put(ctx, key, []byte(pair[0])); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Minute)
			}

			runs, found := 0, 0
			if _, err := cl.Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) error {
				runs++
				found = 0
				for _, key := range pair {
					switch _, err := tx.Get(key); {
					case err == nil:
						found++
					case !errors.Is(err, client.ErrNotFound): // the key may be missing in a snapshot that the client will not confirm
						return err
					}
				}
				return nil
			}); err != nil || runs > 3 || found != 2 {
				t.Errorf("%v: %d runs, %d keys, %v", pair, runs, found, err)
			}
		}
	})
}

// TestTransactExpectsWrites: after a transaction that has written, the client expects that the next one writes, too,
// and leaves it to the commit to check its reads. If the next one only reads or fails, the client still has to detect
// old values. It then runs the function again, with reads that other writes cannot invalidate.
func TestTransactExpectsWrites(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		other := c.Connect("other", client.Config{})
		ctx := timeoutContext(t, time.Hour)

		for _, want := range []error{nil, errors.New("function failed")} {
			if _, err := cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put("key", []byte("0")) }); err != nil {
				t.Fatal(err)
			}

			runs, read := 0, ""
			_, err := cl.Transact(ctx, func(tx *client.Tx) error {
				runs++
				kv, err := tx.Get("key")
				if err != nil {
					return err
				}
				read = string(kv.Value)
				if _, err := other.Put(ctx, "key", []byte(strconv.Itoa(runs))); err != nil {
					return err
				}
				return want
			})
			if !errors.Is(err, want) || runs != 2 || read != "1" {
				t.Errorf("read %q in %d runs: %v; want \"1\" in 2 runs: %v", read, runs, err, want)
			}
		}
	})
}

// TestTransactInSequence: a client reads what its last transaction has written, even while other shards have not
// resolved this transaction yet.
func TestTransactInSequence(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()

		keys := []string{"a", "b", "c", "d", "e", "f", "g", "h"}
		for i := range 100 {
			runs, first := 0, keys[i%len(keys)]
			if _, err := cl.Transact(timeoutContext(t, time.Minute), func(tx *client.Tx) error {
				runs++
				kv, err := tx.Get(first)
				if err != nil && !errors.Is(err, client.ErrNotFound) {
					return err
				}
				if i > 0 && string(kv.Value) != strconv.Itoa(i-1) {
					t.Errorf("transaction %d reads %q in run %d", i, kv.Value, runs)
				}

				for _, key := range keys {
					if err := tx.Put(key, []byte(strconv.Itoa(i))); err != nil {
						return err
					}
				}
				return nil
			}); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// TestReadOnlyTransact: a transaction that only reads writes nothing to the logs of its shards. It delays writers only
// after their writes have invalidated its reads twice.
func TestReadOnlyTransact(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		other := c.Connect("other", client.Config{})
		ctx := timeoutContext(t, time.Hour)
		keys := make([]string, 32)
		for i := range keys {
			keys[i] = strconv.Itoa(i)
			if _, err := cl.Put(ctx, keys[i], []byte("old")); err != nil {
				t.Fatal(err)
			}
		}

		sum := func(name string) (n float64) {
			for _, node := range c.Names() {
				n += c.Metric(node, name, "")
			}
			return n
		}

		// read reads all keys; another client writes one during some of the first runs.
		read := func(writes int) {
			t.Helper()
			runs := 0
			if _, err := cl.Transact(ctx, func(tx *client.Tx) error {
				runs++
				for _, key := range keys {
					if _, err := tx.Get(key); err != nil {
						return err
					}
				}

				if n := sum("kvd_txn_latches") + sum("kvd_txn_prepared"); n != 0 {
					t.Errorf("run %d holds %v locks", runs, n)
				}
				if runs <= writes {
					if _, err := other.Put(timeoutContext(t, 100*time.Millisecond), keys[0], nil); err != nil {
						return fmt.Errorf("the transaction delays a writer: %w", err)
					}
				}
				return nil
			}); err != nil || runs > 3 {
				t.Errorf("%d runs: %v", runs, err)
			}
		}

		read(2)
		time.Sleep(time.Minute) // until the shards have finished all work after the writes
		read(0)
		time.Sleep(100 * time.Millisecond) // until all replicas have applied the entries that the read has caused

		entries := sum("kvd_fsm_entries_total")
		for range 100 {
			read(0)
		}
		if n := sum("kvd_fsm_entries_total") - entries; entries == 0 || n != 0 {
			t.Errorf("the logs had %v entries, and 100 read-only transactions have added %v", entries, n)
		}
	})
}

// TestTransactEndsWhileReading: writes of others have overtaken a transaction that only reads, and its deadline passes
// while the nodes check the reads of the next attempt. The error is still ErrConflict, because all nodes are available.
func TestTransactEndsWhileReading(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2, Latency: 5 * time.Millisecond}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		keys := keyPerShard(t, cl)
		for _, key := range keys {
			if _, err := cl.Put(t.Context(), key, nil); err != nil {
				t.Fatal(err)
			}
		}

		runs := 0
		_, err := cl.Transact(timeoutContext(t, 3*time.Second), func(tx *client.Tx) error {
			runs++
			for _, key := range keys {
				if _, err := tx.Get(key); err != nil {
					return err
				}
			}

			if runs == 1 {
				_, err := cl.Put(t.Context(), keys[1], nil)
				return err
			}
			deadline, _ := tx.Context().Deadline()
			time.Sleep(time.Until(deadline) - time.Millisecond)
			return nil
		})
		if runs != 2 || !errors.Is(err, client.ErrConflict) || errors.Is(err, client.ErrUnavailable) {
			t.Errorf("%d runs: %v", runs, err)
		}
	})
}
