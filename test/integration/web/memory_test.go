package web

import (
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/pressure"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

func startNodeWithBudget(t *testing.T) (addr string, budget *memory.Budget) {
	t.Helper()
	n := testnode.Open(t, testnode.Config(t))
	return n.HTTPAddr(), n.Memory()
}

// TestBodiesWaitForMemory: without memory, a large put fails as overloaded at its deadline, and a small one succeeds.
func TestBodiesWaitForMemory(t *testing.T) {
	t.Parallel()
	addr, budget := startNodeWithBudget(t)
	pressure.Exhaust(t, budget, memory.GatewayRequests)
	call(t, http.MethodPut, addr, "/v1/keys/k", strings.Repeat("v", 10_000)).wantStatus(t, http.StatusOK)
	got := call(t, http.MethodPut, addr, "/v1/keys/k?timeout=50ms", strings.Repeat("v", 100_000)).wantStatus(t, http.StatusServiceUnavailable)
	if !strings.Contains(got.body, `"overloaded"`) {
		t.Errorf("got %s, want the reason overloaded", got.body)
	}
}

// TestWatchWaitsForMemory: a watch that has to wait for memory gets each event once, in order.
func TestWatchWaitsForMemory(t *testing.T) {
	t.Parallel()
	addr, budget := startNodeWithBudget(t)
	events := watch(t, addr, "key=k&initial")
	events.Buffer(nil, 1<<20)

	release := pressure.Exhaust(t, budget, memory.GatewayResponses)
	var revisions []string
	for range 3 {
		put := call(t, http.MethodPut, addr, "/v1/keys/k", strings.Repeat("v", 100_000)).wantStatus(t, http.StatusOK)
		revisions = append(revisions, strings.Trim(put.Header.Get("ETag"), `"`))
	}
	pressure.AwaitWaiter(t, budget)

	release()
	for _, want := range revisions {
		if got := events.next(t)["id"]; got != want {
			t.Fatalf("got event %s, want %s", got, want)
		}
	}

	events.close()
	pressure.AwaitReleased(t, budget, "http_requests", "http_responses", "http_watches", "http_caches")
}

// TestListReservesBySize: a small list needs little memory, and a large one waits for more.
func TestListReservesBySize(t *testing.T) {
	t.Parallel()
	addr, budget := startNodeWithBudget(t)
	call(t, http.MethodPut, addr, "/v1/keys/small", "v").wantStatus(t, http.StatusOK)
	call(t, http.MethodPut, addr, "/v1/keys/large", strings.Repeat("v", 1<<20)).wantStatus(t, http.StatusOK)
	responses := budget.Consumer("test", memory.GatewayResponses)
	others := responses.For("test")
	others.ForceResize(responses.Max())
	call(t, http.MethodGet, addr, "/v1/keys?prefix=small", "").wantStatus(t, http.StatusOK)
	go func() {
		defer others.Release()
		pressure.AwaitWaiter(t, budget)
	}()
	if got := len(call(t, http.MethodGet, addr, "/v1/keys", "").wantStatus(t, http.StatusOK).body); got < 1<<20 {
		t.Errorf("got %d bytes, want at least 1 MiB", got)
	}
	pressure.AwaitReleased(t, budget, "test", "http_responses")
}

// wantError fails the test unless the response is an error with the given status and reason.
func (a response) wantError(t *testing.T, status int, reason string) {
	t.Helper()
	var body struct{ Error struct{ Reason string } }
	a.decodeInto(t, &body)
	if body.Error.Reason != reason {
		t.Fatalf("got %s with the reason %q, want the reason %s", a.Status, body.Error.Reason, reason)
	}
	a.wantStatus(t, status)
}

// TestReadOnlyTxnReservesMemory: a transaction with large results waits for memory before they arrive, and one with small results does not.
func TestReadOnlyTxnReservesMemory(t *testing.T) {
	t.Parallel()
	const smallReads, twoReads = `{"then":[{"get":{"key":"a"}},{"get":{"key":"c"}}]}`, `{"then":[{"get":{"key":"a"}},{"get":{"key":"b"}}]}`
	addr, budget := startNodeWithBudget(t)
	call(t, http.MethodPut, addr, "/v1/keys/a", "small").wantStatus(t, http.StatusOK)
	call(t, http.MethodPut, addr, "/v1/keys/b", strings.Repeat("v", 100_000)).wantStatus(t, http.StatusOK)

	release := pressure.Exhaust(t, budget, memory.GatewayResponses)
	call(t, http.MethodPost, addr, "/v1/txn", smallReads).wantStatus(t, http.StatusOK)
	call(t, http.MethodPost, addr, "/v1/txn?timeout=200ms", twoReads).wantError(t, http.StatusServiceUnavailable, "overloaded")

	var writer sync.WaitGroup
	defer writer.Wait()
	writer.Go(func() {
		defer release()
		pressure.AwaitWaiter(t, budget)
		call(t, http.MethodPut, addr, "/v1/keys/b", strings.Repeat("during the wait", 10_000)).wantStatus(t, http.StatusOK)
	})
	if got := call(t, http.MethodPost, addr, "/v1/txn?timeout=1m", twoReads).wantStatus(t, http.StatusOK).body; !strings.Contains(got, "during the wait") {
		t.Errorf("got %.200s, want the value that was written during the wait", got)
	}
	pressure.AwaitReleased(t, budget, "http_responses")
}
