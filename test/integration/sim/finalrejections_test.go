package sim

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/limits"
)

// withEachKindOfRetry runs a test for each way in which a request can be repeated. newRequest returns one that can be sent many times.
func withEachKindOfRetry(t *testing.T, cfg Config, test func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(line string) keyedRequest)) {
	for _, kind := range []string{"arbitrary", "issued", "unmarked"} {
		t.Run(kind, func(t *testing.T) {
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
				test(t, c, cl, func(line string) keyedRequest {
					if kind == "arbitrary" {
						return keyedRequest{key: fmt.Sprint(time.Now().UnixNano(), len(line)), line: line}
					}
					return keyedRequest{key: issueKey(t, c, ""), line: line, isRetry: kind == "issued"}
				})
			})
		})
	}
}

// TestRejectedRetryWritesNothing: an order waits for a hot counter when its caller loses the node. Meanwhile the quota fills. The retry
// is rejected immediately, and the order is not written afterwards.
func TestRejectedRetryWritesNothing(t *testing.T) {
	withEachKindOfRetry(t, Config{SyncDelay: 3 * time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(string) keyedRequest) {
		ctx := t.Context()
		_, err := cl.Admin().SetQuota(ctx, client.QuotaChange{Prefix: "orders/", Keys: new(uint64(2))})
		noError(t, err)
		put(t, cl, "stock", "10")
		put(t, cl, "orders/1", "x")
		time.Sleep(3 * time.Second)

		latch := keyedRequest{line: `POST latches?expected=3s {"then":[{"delete":{"key":"stock"}}]}`}.want(t, c, "n2", http.StatusOK).field("latch")
		order := newRequest(`POST txn {"then":[{"put":{"key":"orders/mine","text":"x"}},{"increment":{"key":"stock","add":-1,"min":0}}]}`)
		first := order
		first.isRetry = false
		var sending sync.WaitGroup
		defer sending.Wait()
		sending.Go(func() { _, _ = first.send(timeoutContext(t, 30*time.Second), c, "n1") })
		time.Sleep(100 * time.Millisecond)
		c.Net.Partition([]string{keyedHost}, []string{"n1"})
		for i := 2; err == nil; i++ {
			time.Sleep(100 * time.Millisecond)
			_, err = cl.Put(ctx, fmt.Sprint("orders/", i), nil)
		}
		time.Sleep(300 * time.Millisecond)

		retry, err := order.send(timeoutContext(t, time.Second), c, "n3")
		if retry.status != http.StatusInsufficientStorage {
			t.Errorf("the retry got %v and %v, want status 507", retry, err)
		}
		keyedRequest{line: "DELETE latches/" + latch}.want(t, c, "n2", http.StatusOK)
		time.Sleep(15 * time.Second)
		c.Net.Heal()
		if stock := (keyedRequest{line: "GET keys/stock"}).want(t, c, "n2", http.StatusOK).body; stock != "10" {
			t.Errorf("the stock is %s after the retry has got %v, want 10", stock, retry)
		}
	})
}

// TestRejectedWriteStaysRejected: an attempt that arrives after the cause of a rejection has passed writes nothing.
func TestRejectedWriteStaysRejected(t *testing.T) {
	withEachKindOfRetry(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(string) keyedRequest) {
		prefixes := []string{"orders/", concurrency.QueuePrefix("jobs")}
		setQuotas := func(keys uint64) {
			for _, prefix := range prefixes {
				_, err := cl.Admin().SetQuota(t.Context(), client.QuotaChange{Prefix: prefix, Keys: &keys})
				noError(t, err)
			}
			time.Sleep(15 * time.Second) // until the keys are counted
		}
		for _, prefix := range prefixes {
			put(t, cl, prefix+"first", "")
		}
		setQuotas(1)

		var requests []keyedRequest
		for _, line := range []string{
			"PUT keys/orders/put x",
			"POST keys/orders/count?add=1",
			`POST txn {"then":[{"put":{"key":"orders/a","text":""}},{"put":{"key":"orders/b","text":""}}]}`,
			"POST queues/jobs job",
			"POST queues/jobs?job=job job",
		} {
			req := newRequest(line)
			req.wantReason(t, c, http.StatusInsufficientStorage, "over_quota")
			requests = append(requests, req)
		}

		setQuotas(100)
		for _, req := range requests {
			req.wantReason(t, c, http.StatusConflict, "attempt_void")
		}
		for _, prefix := range prefixes {
			if keys, err := listKeys(t.Context(), cl, prefix); len(keys) != 1 || err != nil {
				t.Errorf("got the keys %q and %v, want only the first", keys, err)
			}
		}
		for _, req := range requests {
			newRequest(req.line).want(t, c, "n1", http.StatusOK)
		}
	})
}

// TestRejectedLockStaysRejected: a late duplicate of a request that has exceeded the memory for leases takes no lock.
func TestRejectedLockStaysRejected(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, MaxMemory: leaseLimitMemory}
	withEachKindOfRetry(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(string) keyedRequest) {
		filled := 0
		for size := limits.MaxLockValueBytes; size > 0; filled++ {
			if _, err := cl.AcquireLock(t.Context(), fillingLock(filled), client.LockRequest{TTL: fillingTTL, Value: make([]byte, size)}); err != nil {
				size /= 4
			}
		}
		req := newRequest("POST locks/" + fillingLock(filled) + "?ttl=1h")
		req.wantReason(t, c, http.StatusInsufficientStorage, "lease_limit")

		time.Sleep(fillingTTL + 5*time.Second)
		req.wantReason(t, c, http.StatusConflict, "attempt_void")
		newRequest(req.line).want(t, c, "n1", http.StatusOK)
	})
}

// TestRejectedCancelStaysRejected: a late duplicate of a cancel that has found its message in flight spares the message.
func TestRejectedCancelStaysRejected(t *testing.T) {
	withEachKindOfRetry(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(string) keyedRequest) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		q := s.Queue("jobs")
		cancel := newRequest("POST queues/jobs/" + enqueueJob(t, q, "job") + "/cancel")
		m := popJob(t, q, "job")
		cancel.wantReason(t, c, http.StatusConflict, "in_flight")

		noError(t, q.Release(t.Context(), m.ID))
		cancel.wantReason(t, c, http.StatusConflict, "in_flight")
		popJob(t, q, "job")
	})
}
