package sim

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestExitedWaiters: waiters that have exited delay a lock by one grace period at most, even if they had resumed their waits.
func TestExitedWaiters(t *testing.T) {
	withHeldLock(t, "ten", func(t *testing.T, l heldLock) {
		for i := range 15 {
			l.abandon(keyedRequest{key: fmt.Sprint(i % 10), line: "POST locks/job?ttl=1h&wait=4m"})
		}
		l.wantTickets(11)
		l.release()
		keyedRequest{line: "POST locks/job?ttl=1h&wait=3s"}.want(t, l.cluster, "n2", http.StatusOK)
	})
}

// TestResumedWaitKeepsItsGrace: once a retry has announced itself, the first run does not withdraw the grant ahead of it.
func TestResumedWaitKeepsItsGrace(t *testing.T) {
	withHeldLock(t, "second retry", func(t *testing.T, l heldLock) {
		req := keyedRequest{key: "k", line: "POST locks/job?ttl=1h&wait=4m"}
		l.abandon(req)
		time.Sleep(10 * time.Second)
		l.abandon(req)
		l.release()
		time.Sleep(time.Second)
		req.want(t, l.cluster, "n2", http.StatusOK)
	})
}

// TestFreeLockIsNotReportedAsHeld: a retry is told "locked" only if another client holds the lock.
func TestFreeLockIsNotReportedAsHeld(t *testing.T) {
	withHeldLock(t, "place lost", func(t *testing.T, l heldLock) {
		const line = "POST locks/job?ttl=2s&wait="
		wantReason := func(reason string) {
			for _, wait := range []string{"0", "1m"} {
				resp := keyedRequest{key: "k", line: line + wait}.want(t, l.cluster, "n2", http.StatusConflict)
				if !strings.Contains(resp.body, reason) {
					t.Errorf("wait=%s: got %v, want the reason %s", wait, resp, reason)
				}
			}
		}
		l.abandon(keyedRequest{key: "k", line: line + "1m"})
		time.Sleep(10 * time.Second)
		wantReason(`"locked"`)
		l.release()
		wantReason(`"not_held"`)
	})
	withHeldLock(t, "granted, and no wait left", func(t *testing.T, l heldLock) {
		l.abandon(keyedRequest{key: "k", line: "POST locks/job?ttl=1h&wait=1m"})
		l.release()
		keyedRequest{key: "k", line: "POST locks/job?ttl=1h&wait=0"}.want(t, l.cluster, "n2", http.StatusOK)
	})
}

// TestObserveHolderOverHTTP: a long poll ends when the holder changes or its wait ends, and not when a waiter arrives.
func TestObserveHolderOverHTTP(t *testing.T) {
	withHeldLock(t, "handover", func(t *testing.T, l heldLock) {
		wantPoll := func(holder uint64, after time.Duration, text string) {
			t.Helper()
			began := time.Now()
			resp := keyedRequest{line: fmt.Sprint("GET locks/job?wait=30s&holder=", holder)}.want(t, l.cluster, "n2", http.StatusOK)
			if took := time.Since(began).Truncate(time.Second); took != after || !strings.Contains(resp.body, text) {
				t.Errorf("got %v after %v, want %s after %v", resp, took, text, after)
			}
		}
		wantPoll(0, 0, fmt.Sprint(l.token))
		wantPoll(l.token, 30*time.Second, fmt.Sprint(l.token))

		time.AfterFunc(time.Second, func() { startHTTPWait(t, l.cluster, "n1", "POST locks/job?ttl=1h&wait=1m&owner=next") })
		time.AfterFunc(20*time.Second, l.release)
		wantPoll(l.token, 20*time.Second, `"held":true,"shared":false,"owner":"next"`)
		time.Sleep(time.Second)

		for _, query := range []string{"wait=1s", "holder=1", "holder=x&wait=1s", "holder=1&wait=5m"} {
			keyedRequest{line: "GET locks/job?" + query}.want(t, l.cluster, "n2", http.StatusBadRequest)
		}
	})
}

// TestConcurrentHolderPolls: polls that share an observer each keep their own wait, and all see a handover, also after the poll
// that began to observe has ended.
func TestConcurrentHolderPolls(t *testing.T) {
	withHeldLock(t, "handover", func(t *testing.T, l heldLock) {
		const handover = 20 * time.Second
		began := time.Now()
		time.AfterFunc(handover, l.release)

		var polls sync.WaitGroup
		for _, wait := range []time.Duration{10 * time.Second, 5 * time.Second, time.Minute, time.Minute, time.Minute} {
			polls.Go(func() {
				resp := keyedRequest{line: fmt.Sprintf("GET locks/job?wait=%v&holder=%d", wait, l.token)}.want(t, l.cluster, "n2", http.StatusOK)
				took, isHeld := time.Since(began).Truncate(time.Second), strings.Contains(resp.body, fmt.Sprint(l.token))
				if took != min(wait, handover) || isHeld != (wait < handover) {
					t.Errorf("a poll for %v got %v after %v, and the lock is released after %v", wait, resp, took, handover)
				}
			})
			time.Sleep(50 * time.Millisecond)
		}
		polls.Wait()
	})
}

// TestLatchOverHTTP: a slow cross-shard transaction commits next to busy writers if it has a latch, which any node can use
// or release.
func TestLatchOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		keys := check.KeyPerShard(m, "account")
		ctx, stop := context.WithCancel(t.Context())
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for range 4 {
			writers.Go(func() {
				for sleepFor(ctx, 20*time.Millisecond) {
					_, _ = cl.Transact(ctx, func(tx *client.Tx) error {
						_, _ = tx.Get(keys[1])
						return tx.Put(keys[1], nil)
					})
				}
			})
		}
		time.Sleep(200 * time.Millisecond)

		prepare := func() string {
			etag := keyedRequest{line: "GET keys/" + keys[1]}.want(t, c, "n1", http.StatusOK).etag
			time.Sleep(100 * time.Millisecond)
			return fmt.Sprintf(` {"if":[{"key":%q,"mod_revision":%s}],"then":[{"put":{"key":%[1]q,"text":""}},{"put":{"key":%[3]q,"text":""}}]}`,
				keys[1], strings.Trim(etag, `"`), keys[2])
		}
		wantCommit := func(line, want string) {
			t.Helper()
			resp := keyedRequest{key: line, line: line}.want(t, c, "n3", http.StatusOK)
			if resp.field("succeeded") != want {
				t.Errorf("%s: got %v, want succeeded to be %s", line, resp, want)
			}
		}
		txn := prepare()
		wantCommit("POST txn"+txn, "false")

		acquire := keyedRequest{line: "POST latches?expected=1s" + txn}
		commit := "POST txn?latch=" + acquire.want(t, c, "n2", http.StatusOK).field("latch") + prepare()
		time.Sleep(3 * time.Second)
		wantCommit(commit, "true")
		wantCommit(commit, "true") // a replay

		for _, release := range []string{"DELETE latches/%s", `POST txn?latch=%s {"if":[{"key":"other","version":0}]}`} {
			keyedRequest{line: fmt.Sprintf(release, acquire.want(t, c, "n2", http.StatusOK).field("latch"))}.want(t, c, "n1", http.StatusOK)
			for _, shard := range []uint32{1, 2} {
				if _, err := cl.Put(timeoutContext(t, timing.MaxLatch/2), keys[shard], nil); err != nil {
					t.Errorf("%s has left the latch on shard %d: %v", release, shard, err)
				}
			}
		}
		for _, line := range []string{"DELETE latches/x", "POST txn?latch=x" + txn, "POST latches [", "POST latches?expected=x" + txn} {
			keyedRequest{line: line}.want(t, c, "n1", http.StatusBadRequest)
		}
	})
}

// TestEnsureTTL: ensure_ttl gives a permanent counter a TTL, and never extends one. ttl still applies only to new keys.
func TestEnsureTTL(t *testing.T) {
	withHeldLock(t, "level 7", func(t *testing.T, l heldLock) {
		send := func(line string, status int) { keyedRequest{line: line}.want(t, l.cluster, "n1", status) }
		for _, fence := range []string{"", fmt.Sprint("&fence=job=", l.token)} {
			send("PUT keys/rate 0", http.StatusOK)
			send("POST keys/rate?add=1&ttl=1s"+fence, http.StatusOK)
			for _, want := range []string{"2", "3", "1", "2", "1"} {
				time.Sleep(3 * time.Second)
				keyedRequest{line: "POST keys/rate?add=1&ensure_ttl=4s" + fence}.wantNumber(t, l.cluster, want)
			}
		}
		send("POST keys/rate?add=1&ensure_ttl=0", http.StatusBadRequest)
		send("POST keys/rate?add=1&ensure_ttl=1s&ttl=1s", http.StatusBadRequest)
		if _, err := l.client.Put(t.Context(), "rate", nil, client.EnsureTTL(time.Hour)); !strings.Contains(fmt.Sprint(err), "only to IncrementWith") {
			t.Errorf("a put: got %v, want a rejection", err)
		}
	})
}
