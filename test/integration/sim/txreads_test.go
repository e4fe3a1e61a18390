package sim

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// valuesInTx returns the values of a Tx.GetMany, and how long that took.
func valuesInTx(t *testing.T, tx *client.Tx, keys []string) (map[string]string, time.Duration) {
	t.Helper()
	began := time.Now()
	found, err := tx.GetMany(keys)
	noError(t, err)
	values := make(map[string]string)
	for key, kv := range found {
		values[key] = string(kv.Value)
	}
	return values, time.Since(began)
}

// TestTxGetManyRoundTrips: 1,000 keys on all shards take no longer than one, as the first read of a transaction and as a later one.
func TestTxGetManyRoundTrips(t *testing.T) {
	const latency = 10 * time.Millisecond
	withSettledCluster(t, Config{Shards: 3, Latency: latency}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		var keys []string
		for i := range 2000 {
			keys = append(keys, fmt.Sprint("emails/", i))
		}
		put(t, cl, keys[0], "first")
		put(t, cl, keys[1999], "last")
		_, err := cl.GetMany(t.Context(), keys) // connects to all leaders
		noError(t, err)

		_, err = cl.Transact(t.Context(), func(tx *client.Tx) error {
			for half := range slices.Chunk(keys, 1000) {
				// A round trip to the leaders, and at most one from these to their followers.
				if got, took := valuesInTx(t, tx, half); len(got) != 1 || took >= 5*latency {
					t.Errorf("got %q after %v, want one key after at most %v", got, took, 4*latency)
				}
			}
			if got, took := valuesInTx(t, tx, keys); len(got) != 2 || took > 0 {
				t.Errorf("the second read got %q after %v, want two keys without a request", got, took)
			}
			return nil
		})
		noError(t, err)

		_, err = cl.Transact(t.Context(), func(tx *client.Tx) error {
			_, _ = tx.GetMany([]string{"valid", ""})
			return tx.Put("k", nil)
		})
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("got %v after a GetMany of an empty key, want ErrInvalid", err)
		}
	})
}

// TestTxRangeSparesRequests: a transaction gets the keys of its ranges without a request, with its own writes but not the caller's edits.
func TestTxRangeSparesRequests(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		keys := []string{"k/a", "k/b", "k/c", "k/d"}
		for _, key := range keys {
			put(t, cl, key, "1")
		}

		_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
			for kv, err := range tx.Range(client.Prefix("k/")) {
				noError(t, err)
				clear(kv.Value)
				began := time.Now()
				if again, err := tx.Get(kv.Key); err != nil || again.ModRevision != kv.ModRevision || time.Since(began) > 0 {
					t.Errorf("got %+v (%v) after %v, want %s without a request", again, err, time.Since(began), kv.Key)
				}
			}

			noError(t, errors.Join(tx.Put("k/b", []byte("own")), tx.Delete("k/c"), tx.Increment("k/d", 2)))
			want := map[string]string{"k/a": "1", "k/b": "own", "k/d": "3"}
			if got, took := valuesInTx(t, tx, keys); !maps.Equal(got, want) || took > 0 {
				t.Errorf("got %q after %v, want %q without a request", got, took, want)
			}
			return nil
		})
		noError(t, err)
	})
}

// TestTxSparedReadsAreValidated: whichever read has fetched a key, the transaction sees its value, and runs again if that changes.
func TestTxSparedReadsAreValidated(t *testing.T) {
	rangeOf := func(stopsEarly bool, opts ...client.RangeOption) func(*client.Tx) {
		return func(tx *client.Tx) {
			noError(t, tx.Delete("k/")) // makes a range fetch a key beyond its limit
			for _, err := range tx.Range(append(opts, client.Prefix("k/"))...) {
				if err != nil || stopsEarly {
					return
				}
			}
		}
	}
	getMany := func(tx *client.Tx) { _, _ = tx.GetMany([]string{"k/a", "k/b"}) }
	reads := map[string]func(*client.Tx){
		"range":         rangeOf(false),
		"early exit":    rangeOf(true),
		"limit":         rangeOf(false, client.Limit(1)),
		"reverse limit": rangeOf(false, client.Limit(1), client.Reverse()),
		"keys only":     rangeOf(false, client.KeysOnly()),
		"first GetMany": getMany,
		"later GetMany": func(tx *client.Tx) {
			_, _ = tx.Get("other")
			getMany(tx)
		},
	}

	withSettledCluster(t, Config{Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		rival := c.Connect("rival", client.Config{})
		for name, read := range reads {
			put(t, cl, "k/a", "old")
			put(t, cl, "k/b", "old")
			isChanged := false
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				read(tx)
				kv, err := tx.Get("k/b")
				if !isChanged {
					isChanged = true
					put(t, rival, "k/b", "new")
				}
				return errors.Join(err, tx.Put("copy", kv.Value))
			})
			noError(t, err)
			if got, err := cl.Get(t.Context(), "copy"); err != nil || string(got.Value) != "new" {
				t.Errorf("%s: the transaction has copied %q (%v), want the new value", name, got.Value, err)
			}
		}
	})
}
