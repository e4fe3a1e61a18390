package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/check"
)

// hotKeyTest has keys below "k/", the last of which keeps changing, and a distant user who may only read "j/" and "k/".
type hotKeyTest struct {
	t             *testing.T
	admin, reader *client.Client
	keys          []string
}

func withHotKeyTest(t *testing.T, latency, maxWriteTime time.Duration, test func(*hotKeyTest)) {
	t.Helper()
	withSettledCluster(t, Config{Shards: 3, Latency: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		h := &hotKeyTest{t: t, keys: putNumbered(t, cl, "k/", 50, "")}
		h.admin = c.EnableAccessControl(timeoutContext(t, recoverTimeout))
		_, err := h.admin.Admin().UpdateRole(t.Context(),
			client.RoleChange{Name: "reader", Grant: []client.Permission{{Kind: "read", Prefix: "j/"}, {Kind: "read", Prefix: "k/"}}})
		noError(t, err)
		user, err := h.admin.Admin().UpdateUser(t.Context(),
			client.UserChange{Name: "reader", Create: true, AddRoles: []string{"reader"}, Token: new(client.NewToken)})
		noError(t, err)

		h.reader = c.Connect("reader", client.Config{Token: user.Token})
		for _, name := range c.Names() {
			c.Net.SetLatency("reader", name, latency)
		}
		h.checkGetMany(len(h.keys)) // connects to the leaders

		ctx, cancel := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer func() { cancel(); writer.Wait() }()
		writer.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
				checkInTime(ctx, t, "a write", maxWriteTime, func() error {
					_, err := h.admin.Put(ctx, h.keys[len(h.keys)-1], nil)
					return err
				})
			}
		})
		test(h)
	})
}

// checkTransact gets all keys in a Transact, and from its third run on also some missing ones.
func (h *hotKeyTest) checkTransact(missing ...string) {
	var found []string
	keys, runs := h.keys, 0
	_, err := h.reader.Transact(h.t.Context(), func(tx *client.Tx) (err error) {
		runs++
		if runs == 3 {
			keys = slices.Concat(keys, missing)
		}
		found, err = existingKeysIn(tx, keys)
		return err
	})
	if err != nil || !slices.Equal(found, h.keys) {
		h.t.Errorf("Transact of %d gets: found %d keys (%v), want %d", len(keys), len(found), err, len(h.keys))
	}
}

// checkGetMany gets all keys, and missing ones up to a total of count.
func (h *hotKeyTest) checkGetMany(count int) {
	keys := slices.Clone(h.keys)
	for len(keys) < count {
		keys = append(keys, fmt.Sprint("k/missing/", len(keys)))
	}
	if res, err := h.reader.GetMany(h.t.Context(), keys); err != nil || len(res.KVs) != len(h.keys) {
		h.t.Errorf("GetMany of %d keys: found %d (%v), want %d", count, len(res.KVs), err, len(h.keys))
	}
}

// TestLongReadsOfReadOnlyUser: cross-shard reads of keys that keep changing succeed although they take longer than the user's
// longest latch, and delay writers only for a few round trips.
func TestLongReadsOfReadOnlyUser(t *testing.T) {
	withHotKeyTest(t, 20*time.Millisecond, 200*time.Millisecond, func(h *hotKeyTest) {
		h.checkTransact()
		h.checkGetMany(limits.MaxGetManyKeys)
	})
}

// TestLongTransactWithoutCommonPrefix: the function's keys change once, and the user may not read their common prefix.
func TestLongTransactWithoutCommonPrefix(t *testing.T) {
	withHotKeyTest(t, 20*time.Millisecond, time.Second, func(h *hotKeyTest) { h.checkTransact("j/x") })
}

func TestLongGetManyOfLargeValues(t *testing.T) {
	withHotKeyTest(t, 60*time.Millisecond, time.Second, func(h *hotKeyTest) {
		for _, key := range h.keys {
			put(h.t, h.admin, key, strings.Repeat("v", 512<<10))
		}
		h.checkGetMany(len(h.keys))
	})
}

func TestLongGetManyWhileSlotsMove(t *testing.T) {
	withHotKeyTest(t, 40*time.Millisecond, 5*time.Second, func(h *hotKeyTest) {
		_, _, err := h.admin.Admin().Reshard(h.t.Context(), client.ShardChange{Add: 1}, false /* dryRun */)
		noError(h.t, err)
		for began := time.Now(); time.Since(began) < 8*time.Second; time.Sleep(500 * time.Millisecond) {
			h.checkGetMany(2000)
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
