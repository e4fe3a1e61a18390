package sim

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
)

// withFewDedupeRecords runs a test on a shard that drops its older idempotency keys when the test calls overflow.
func withFewDedupeRecords(t *testing.T, test func(t *testing.T, c *Cluster, cl *client.Client, overflow func())) {
	t.Helper()
	cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention}
	cfg.Retention.DedupeRecords = 32
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		test(t, c, cl, func() {
			for i := range cfg.Retention.DedupeRecords {
				_, err := keyedRequest{key: fmt.Sprint(i), line: fmt.Sprintf("PUT keys/%d?timeout=100ms", i)}.send(t.Context(), c, "n1")
				noError(t, err)
			}
		})
	})
}

// TestIdempotencyKeyDroppedBeforeMove: a request from the last minute is not repeated after new shards have relieved the
// one that dropped its key.
func TestIdempotencyKeyDroppedBeforeMove(t *testing.T) {
	t.Run("with history", func(t *testing.T) { testKeyDroppedBeforeMove(t, false) })
	t.Run("compacted", func(t *testing.T) { testKeyDroppedBeforeMove(t, true) })
}

func testKeyDroppedBeforeMove(t *testing.T, compact bool) {
	withFewDedupeRecords(t, func(t *testing.T, c *Cluster, cl *client.Client, overflow func()) {
		req := keyedRequest{key: "k", line: "POST keys/n?add=1&timeout=1s"}
		req.wantNumber(t, c, "1")
		overflow()
		if compact {
			_, err := cl.Admin().Compact(t.Context(), client.Compaction{})
			noError(t, err)
		}

		_, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 3}, false)
		noError(t, err)
		noError(t, check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2, 3, 4))
		req.want(t, c, "n1", http.StatusServiceUnavailable)

		time.Sleep(time.Minute)
		req.key = "new"
		req.wantNumber(t, c, "2")
	})
}

// TestIdempotencyKeyExpiresDuringWait: a wait that outlasts its key ends normally, and leaves no ticket behind.
func TestIdempotencyKeyExpiresDuringWait(t *testing.T) {
	// Each request gets its own cluster, because an overflow drops only the oldest keys.
	t.Run("lock", func(t *testing.T) { testKeyExpiresDuringWait(t, "POST locks/l?ttl=1h&wait=80s", http.StatusConflict) })
	t.Run("idle queue", func(t *testing.T) { testKeyExpiresDuringWait(t, "POST queues/idle/pop?wait=80s", http.StatusNoContent) })
	t.Run("busy queue", func(t *testing.T) { testKeyExpiresDuringWait(t, "POST queues/busy/pop?wait=80s", http.StatusNoContent) })
}

func testKeyExpiresDuringWait(t *testing.T, line string, want int) {
	withFewDedupeRecords(t, func(t *testing.T, c *Cluster, cl *client.Client, overflow func()) {
		keyedRequest{line: "POST locks/l?ttl=1h"}.want(t, c, "n1", http.StatusOK)
		var wait sync.WaitGroup
		wait.Go(func() {
			got, err := keyedRequest{key: "waiter", line: line}.send(t.Context(), c, "n1")
			if got.status != want {
				t.Errorf("got %v (%v), want status %d", got, err, want)
			}
		})

		// Another request cannot have the key while the shard remembers it.
		other := keyedRequest{key: "waiter", line: "PUT keys/other?timeout=100ms"}
		time.Sleep(time.Second)
		other.want(t, c, "n1", http.StatusUnprocessableEntity)
		overflow()
		time.Sleep(70 * time.Second)
		other.want(t, c, "n1", http.StatusOK)

		keyedRequest{line: "POST queues/busy job"}.want(t, c, "n1", http.StatusOK)
		wait.Wait()

		keyedRequest{line: "POST queues/busy/pop"}.want(t, c, "n1", http.StatusOK)
		state, err := cl.LockState(t.Context(), "l")
		noError(t, err)
		if state.Waiting != 0 {
			t.Errorf("got %d waiters, want none", state.Waiting)
		}
	})
}

// TestIdempotencyKeyAfterRestore: a restored cluster accepts keys immediately, although its dedupe floor is recent.
func TestIdempotencyKeyAfterRestore(t *testing.T) {
	store := archive.New(archive.FolderStore(t.TempDir()))
	var backup *archive.Manifest
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		put(t, cl, "n", "1")
		backup = backUp(t, cl, store)
	})

	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		_, err := store.Restore(t.Context(), cl, backup, archive.RestoreOptions{})
		noError(t, err)
		for _, sum := range []string{"2", "3", "4", "2"} {
			keyedRequest{key: sum, line: "POST keys/n?add=1"}.wantNumber(t, c, sum)
		}
	})
}

// TestIdempotencyKeysAfterClockJump: keys keep working while revisions are far ahead of the corrected clocks.
func TestIdempotencyKeysAfterClockJump(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, Retention: shard.DefaultRetention}
	cfg.Retention.History = time.Hour
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		c.JumpClock("n1", time.Hour)
		_, err := cl.Put(t.Context(), "k", nil)
		noError(t, err)
		c.JumpClock("n1", -time.Hour)

		// The first entry after the pause expires all records.
		time.Sleep(cfg.Retention.Dedupe + time.Second)
		for i := range 3 {
			if _, err := cl.Internal().ClaimIdempotencyKey(t.Context(), fmt.Sprint(i), 0 /* fingerprint */); err != nil {
				t.Fatalf("a new key was rejected: %v", err)
			}
		}
	})
}
