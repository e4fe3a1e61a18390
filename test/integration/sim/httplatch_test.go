package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// wantFirstLatchCommits runs transactions over HTTP, none of which may need a second latch.
func (f *txnFleet) wantFirstLatchCommits(t *testing.T, h httpCaller, keys ...string) {
	latched := 0
	for range 5 {
		u, err := h.increment(timeoutContext(t, 30*time.Second), keys...)
		if err != nil || u.attempts > 2 {
			t.Fatalf("the request was not served in time: got %+v and error %v, want a commit under the first latch", u, err)
		}
		latched += u.latches
	}
	if latched == 0 {
		t.Error("no transaction has needed a latch")
	}
}

// TestFirstAttemptUnderHTTPLatch: the caller's plain gets see the writes that were in flight when its latch was granted.
func TestFirstAttemptUnderHTTPLatch(t *testing.T) {
	writers := map[string]func(f *txnFleet, hot string) txnLoad{
		"increment": func(_ *txnFleet, hot string) txnLoad {
			return func(f *txnFleet, cl *client.Client) error {
				_, err := cl.Increment(f.ctx, hot, 1)
				return err
			}
		},
		"anchor":      func(f *txnFleet, hot string) txnLoad { return putBlindly(hot, f.keyOn(2, "order")) },
		"participant": func(f *txnFleet, hot string) txnLoad { return putBlindly(f.keyOn(2, "order"), hot) },
	}
	for name, writer := range writers {
		for _, sync := range []time.Duration{3 * time.Millisecond, 10 * time.Millisecond, 300 * time.Millisecond} {
			t.Run(fmt.Sprint(name, "/", sync), func(t *testing.T) {
				withTxnFleet(t, Config{Nodes: 3, Shards: 2}, 2, func(t *testing.T, f *txnFleet) {
					f.setSyncDelays(sync)
					hot := f.keyOn(1, "stock")
					write := writer(f, hot)
					f.start(f.clients, 0, func(f *txnFleet, cl *client.Client) error {
						time.Sleep(rand.N(5 * time.Millisecond))
						return write(f, cl)
					})
					time.Sleep(10 * sync)

					h := f.httpCaller("caller", "n3")
					h.work = 20 * time.Millisecond
					h.omitsExpected = true
					f.wantFirstLatchCommits(t, h, hot)
				})
			})
		}
	}
}

// TestHTTPLatchOnTwoQueues: the wait for the second key outlasts the latch on the first.
func TestHTTPLatchOnTwoQueues(t *testing.T) {
	const work = 20 * time.Millisecond
	withZonedFleet(t, 26, func(t *testing.T, f *txnFleet) {
		low, high := f.keyOn(1, "account"), f.keyOn(2, "stock")
		f.start(f.clients[:2], 0, updateSlowly(work, low))
		f.start(f.clients[2:], 0, updateSlowly(work, high))
		time.Sleep(2 * time.Second)

		h := f.httpCaller("caller", "n3")
		h.work = work
		h.omitsExpected = true
		f.wantFirstLatchCommits(t, h, low, high)
	})
}

// TestLatchTxnOutlastsDismissals: programs that call LatchTxn do not have to handle a dismissal.
func TestLatchTxnOutlastsDismissals(t *testing.T) {
	withZonedFleet(t, 1, func(t *testing.T, f *txnFleet) {
		txn := client.Txn{Then: []client.Op{client.OpDelete("stock")}}
		for i := range 3 { // no latch is used, so each expires and dismisses the next caller
			put(t, f.clients[0], "other", "")
			if _, err := f.clients[0].Internal().LatchTxn(f.ctx, txn, 0 /* expected */, false /* withCounters */); err != nil {
				t.Fatalf("latch %d: %v", i, err)
			}
		}

		put(t, f.clients[0], "other", "")
		_, err := f.clients[0].Internal().LatchTxnSince(f.ctx, txn, 0 /* expected */, 0 /* since */)
		if _, ok := errors.AsType[*client.DismissedError](err); !ok {
			t.Errorf("LatchTxnSince: got %v, want a dismissal", err)
		}
	})
}

// TestDismissedCallerKeepsItsPlace: an HTTP library that follows redirects gets the key before a later caller.
func TestDismissedCallerKeepsItsPlace(t *testing.T) {
	withZonedFleet(t, 1, func(t *testing.T, f *txnFleet) {
		const txn = `{"then":[{"delete":{"key":"stock"}}]}`
		follower := f.HTTPClient("follower")
		redirects := 0
		follower.CheckRedirect = func(*http.Request, []*http.Request) error {
			redirects++
			time.Sleep(200 * time.Millisecond)
			return nil
		}
		acquire := func() {
			put(t, f.clients[0], "other", "")
			keyedRequest{line: "GET keys/other"}.want(t, f.Cluster, "n1", http.StatusOK) // the next age is later
			keyedRequest{line: "POST latches " + txn}.want(t, f.Cluster, "n1", http.StatusOK)
		}

		acquire() // and never used
		followed := make(chan time.Time, 1)
		f.running.Go(func() {
			defer close(followed)
			keyedRequest{line: "PUT keys/other"}.want(t, f.Cluster, "n1", http.StatusOK)
			req, _ := http.NewRequestWithContext(f.ctx, http.MethodPost, "http://n1:"+HTTPPort+"/v1/latches", strings.NewReader(txn))
			if resp, err := follower.Do(req); err == nil {
				resp.Body.Close()
				if resp.StatusCode == http.StatusOK {
					followed <- time.Now()
				}
			}
		})

		// While the caller follows its redirect, another one gets the key, and a third begins to wait.
		time.Sleep(550 * time.Millisecond)
		acquire()
		second := time.Now()
		_, _ = keyedRequest{line: "POST latches " + txn}.send(f.ctx, f.Cluster, "n1")
		if at := <-followed; redirects != 1 || at.IsZero() || at.Sub(second) > 550*time.Millisecond {
			t.Errorf("the request was not served in time: got %d redirects and a latch after %v, want 1 and 500ms", redirects, at.Sub(second))
		}
	})
}
