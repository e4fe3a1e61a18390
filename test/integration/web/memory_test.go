package web

import (
	"net/http"
	"strings"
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
	others.ForceResize(responses.Max() - 8<<20)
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
