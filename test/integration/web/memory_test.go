package web

import (
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/internal/jsonapi"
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

// TestReadOnlyTxnReservesMemory: a transaction with several reads waits for memory before it reads, however small its values are.
func TestReadOnlyTxnReservesMemory(t *testing.T) {
	t.Parallel()
	const oneRead, twoReads = `{"then":[{"get":{"key":"a"}}]}`, `{"then":[{"get":{"key":"a"}},{"get":{"key":"b"}}]}`
	addr, budget := startNodeWithBudget(t)
	call(t, http.MethodPut, addr, "/v1/keys/a", "before the wait").wantStatus(t, http.StatusOK)

	release := pressure.Exhaust(t, budget, memory.GatewayResponses)
	call(t, http.MethodPost, addr, "/v1/txn", oneRead).wantStatus(t, http.StatusOK)
	call(t, http.MethodPost, addr, "/v1/txn?timeout=200ms", twoReads).wantError(t, http.StatusServiceUnavailable, "overloaded")

	var writer sync.WaitGroup
	defer writer.Wait()
	writer.Go(func() {
		defer release()
		pressure.AwaitWaiter(t, budget)
		call(t, http.MethodPut, addr, "/v1/keys/a", "during the wait").wantStatus(t, http.StatusOK)
	})
	if got := call(t, http.MethodPost, addr, "/v1/txn?timeout=1m", twoReads).wantStatus(t, http.StatusOK).body; !strings.Contains(got, "during the wait") {
		t.Errorf("got %s, want the value that was written during the wait", got)
	}
	pressure.AwaitReleased(t, budget, "http_responses")
}

// limitResponses leaves 4 MiB for large HTTP responses and no overdraft, until release is called. A pop then gets its reservation of
// up to 2 MiB, and a fair share lets that grow to 3 MiB at most.
func limitResponses(t *testing.T, budget *memory.Budget) (release func()) {
	budget.SetLimit(128 << 20)
	responses := budget.Consumer("http_responses", memory.GatewayResponses)
	var held []memory.Reservation
	hold := func(bytes int) {
		reservation := responses.For("test")
		reservation.ForceResize(bytes)
		held = append(held, reservation)
	}

	hold(responses.Max() - 4<<20)
	// Small responses count toward the overdraft, but have a pool of their own.
	for responses.Used() < 2*responses.Max() {
		hold(memory.SmallBytes)
	}

	release = func() {
		for i := range held {
			held[i].Release()
		}
	}
	t.Cleanup(release)
	return release
}

// oversizedPops get their reservation under limitResponses, but no memory for their response.
var oversizedPops = []struct {
	name, path string
	values     []string
}{
	// A pop charges four times the size of its values before it encodes them.
	{"values", "/v1/queues/q/batch/pop?count=2&visibility=1h", []string{strings.Repeat("a", 600<<10), strings.Repeat("b", 600<<10)}},
	// That is only 2 MiB here. But JSON needs 6 bytes for a control character, and the response has two copies in base64 too.
	{"encoded", "/v1/queues/q/pop?visibility=1h", []string{strings.Repeat("\x01", 512<<10)}},
}

// startNodeWithMessages starts a node whose queue q has these messages.
func startNodeWithMessages(t *testing.T, values []string) (addr string, budget *memory.Budget) {
	t.Helper()
	addr, budget = startNodeWithBudget(t)
	for _, value := range values {
		call(t, http.MethodPost, addr, "/v1/queues/q", value).wantStatus(t, http.StatusOK)
	}
	return addr, budget
}

func wantDepth(t *testing.T, addr string, waiting, taken int) {
	t.Helper()
	var got struct{ Waiting, Taken int }
	call(t, http.MethodGet, addr, "/v1/queues/q", "").wantStatus(t, http.StatusOK).decodeInto(t, &got)
	if got.Waiting != waiting || got.Taken != taken {
		t.Fatalf("got %d waiting and %d taken messages, want %d and %d", got.Waiting, got.Taken, waiting, taken)
	}
}

// ackFirstAttempts checks that a pop has delivered these values as first attempts, and acknowledges them.
func ackFirstAttempts(t *testing.T, addr string, pop response, values []string) {
	t.Helper()
	var body struct {
		jsonapi.Delivery
		Messages []jsonapi.Delivery
	}
	pop.wantStatus(t, http.StatusOK).decodeInto(t, &body)
	if body.ID != "" {
		body.Messages = []jsonapi.Delivery{body.Delivery}
	}

	var got []string
	for _, m := range body.Messages {
		if m.Attempts != 1 {
			t.Errorf("got attempt %d, want 1", m.Attempts)
		}
		got = append(got, *m.Text)
		call(t, http.MethodDelete, addr, "/v1/queues/q/"+m.ID, "").wantStatus(t, http.StatusOK)
	}
	if !slices.Equal(got, values) {
		t.Errorf("got the values %.8q, want %.8q", got, values)
	}
}

// TestPopWithoutMemory: a pop that has no memory for its response releases its messages, and fails as overloaded.
func TestPopWithoutMemory(t *testing.T) {
	t.Parallel()
	for _, pop := range oversizedPops {
		t.Run(pop.name, func(t *testing.T) {
			t.Parallel()
			addr, budget := startNodeWithMessages(t, pop.values)

			release := limitResponses(t, budget)
			failed := call(t, http.MethodPost, addr, pop.path, "")
			release()
			failed.wantError(t, http.StatusServiceUnavailable, "overloaded")
			if want := "no memory for the messages"; !strings.Contains(failed.body, want) {
				t.Errorf("got %s, want %q, which shows that the pop took them", failed.body, want)
			}
			wantDepth(t, addr, len(pop.values), 0 /* taken */)

			ackFirstAttempts(t, addr, call(t, http.MethodPost, addr, pop.path, ""), pop.values)
			wantDepth(t, addr, 0 /* waiting */, 0 /* taken */)
			pressure.AwaitReleased(t, budget, "http_responses")
		})
	}
}

// TestKeyedPopWithoutMemory: with an idempotency key, the messages stay taken, and the first retry that has memory gets them.
func TestKeyedPopWithoutMemory(t *testing.T) {
	t.Parallel()
	for _, pop := range oversizedPops {
		t.Run(pop.name, func(t *testing.T) {
			t.Parallel()
			addr, budget := startNodeWithMessages(t, pop.values)
			var issued struct{ Key string }
			call(t, http.MethodPost, addr, "/v1/idempotency-keys", "").wantStatus(t, http.StatusOK).decodeInto(t, &issued)

			release := limitResponses(t, budget)
			failed := call(t, http.MethodPost, addr, pop.path, "", "Idempotency-Key", issued.Key)
			failed.wantError(t, http.StatusGatewayTimeout, "outcome_unknown")
			retry := func() response {
				return call(t, http.MethodPost, addr, pop.path, "", "Idempotency-Key", issued.Key, "Idempotency-Retry", "1")
			}
			retry().wantError(t, http.StatusGatewayTimeout, "outcome_unknown")
			release()
			wantDepth(t, addr, 0 /* waiting */, len(pop.values))

			call(t, http.MethodPost, addr, "/v1/queues/q", "for another pop").wantStatus(t, http.StatusOK)
			ackFirstAttempts(t, addr, retry(), pop.values)
			wantDepth(t, addr, 1 /* waiting */, 0 /* taken */)
			pressure.AwaitReleased(t, budget, "http_responses")
		})
	}
}
