package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestLongReadsOfReadOnlyUser: cross-shard reads of keys that keep changing succeed although they take longer than the user's
// longest latch, and delay writers only for a few round trips.
func TestLongReadsOfReadOnlyUser(t *testing.T) {
	withSettledCluster(t, Config{Shards: 3, Latency: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		keys := putNumbered(t, cl, "k/", 50, "")
		admin := c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		_, err := admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "reader", Grant: []client.Permission{{Kind: "read", Prefix: "k/"}}})
		noError(t, err)
		user, err := admin.Admin().UpdateUser(t.Context(),
			client.UserChange{Name: "reader", Create: true, AddRoles: []string{"reader"}, Token: new(client.NewToken)})
		noError(t, err)

		reader := c.Connect("reader", client.Config{Token: user.Token})
		for _, name := range c.Names() {
			c.Net.SetLatency("reader", name, 20*time.Millisecond)
		}

		ctx, cancel := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer func() { cancel(); writer.Wait() }()
		writer.Go(func() {
			for ctx.Err() == nil {
				checkInTime(ctx, t, "a write", 200*time.Millisecond, func() error {
					_, err := admin.Put(ctx, keys[len(keys)-1], nil)
					return err
				})
			}
		})

		var found []string
		_, err = reader.Transact(t.Context(), func(tx *client.Tx) (err error) {
			found, err = existingKeysIn(tx, keys)
			return err
		})
		if err != nil || !slices.Equal(found, keys) {
			t.Errorf("Transact of %d gets: found %d keys (%v), want all", len(keys), len(found), err)
		}

		many := slices.Clone(keys)
		for len(many) < client.MaxGetMany {
			many = append(many, fmt.Sprint("k/missing/", len(many)))
		}
		if res, err := reader.GetMany(t.Context(), many); err != nil || len(res.KVs) != len(keys) {
			t.Errorf("GetMany of %d keys: found %d (%v), want %d", len(many), len(res.KVs), err, len(keys))
		}
	})
}

// TestSnapshotAfterLostLatch is TestValidatedReadOrder for the snapshot of a Transact whose latch has expired.
func TestSnapshotAfterLostLatch(t *testing.T) {
	// With one replica, a shard keeps its leader although the links to it are slow.
	cfg := Config{Shards: 3, ConfigureNode: func(node *server.Config) { node.Replicas = 1 }}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		perShard := check.KeyPerShard(m, "k/")
		firstKey, secondKey, hot := perShard[2], perShard[1], tagOnShard(m, 2)
		ahead, behind := c.leaderOfShard(2), c.leaderOfShard(1)
		reader, second := c.Connect("reader", client.Config{}), c.Connect("second", client.Config{})
		put(t, second, tagOnShard(m, 1), "")
		c.Net.SetLatency("reader", ahead, 10*time.Millisecond)

		// Shard 2 is latched last. Its clock determines the revision of the snapshot, and its response outlasts the latch.
		writeAfterExpiry := func() {
			for began := time.Now(); requestsDuring(t, c, func() { time.Sleep(5 * time.Millisecond); synctest.Wait() }, "Hold") == 0; {
				if time.Since(began) > time.Second {
					t.Error("got no latch request, want one")
					return
				}
			}
			for _, host := range c.NamesExcept(behind) {
				c.Net.SetLatency(host, behind, time.Second)
			}
			c.JumpClock(ahead, time.Second)
			c.Net.SetLatency(ahead, "reader", timing.MinTxnLatch+50*time.Millisecond)
			c.Net.SetLatency("reader", behind, 200*time.Millisecond)
			time.Sleep(50 * time.Millisecond)
			c.Net.SetLatency(ahead, "reader", time.Millisecond)

			// By then, the reader's next request has reached shard 2, but not shard 1.
			time.Sleep(timing.MinTxnLatch + 100*time.Millisecond)
			put(t, cl, firstKey, "")
			put(t, second, secondKey, "")
		}

		var writers sync.WaitGroup
		defer writers.Wait()
		const runsWithoutLatch = 3
		runs := 0
		var found []string
		_, err := reader.Transact(t.Context(), func(tx *client.Tx) (err error) {
			runs++
			found, err = existingKeysIn(tx, []string{firstKey, secondKey})
			if runs <= runsWithoutLatch {
				put(t, reader, hot, "")
			}
			if runs == runsWithoutLatch {
				writers.Go(writeAfterExpiry)
			}
			return errors.Join(err, readPrefixIn(tx, hot))
		})
		noError(t, err)
		if slices.Equal(found, []string{secondKey}) {
			t.Errorf("got %q, want the first write along with the second", found)
		}
	})
}

// existingKeysIn gets the keys one after the other, and returns those that exist.
func existingKeysIn(tx *client.Tx, keys []string) (found []string, err error) {
	for _, key := range keys {
		if _, err := tx.Get(key); err == nil {
			found = append(found, key)
		} else if !errors.Is(err, client.ErrNotFound) {
			return nil, err
		}
	}
	return found, nil
}
