package consulapi

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/test/harness/pressure"
)

// TestTreeOfSeveralPages: ?recurse returns each key once with its flags, and ?keys needs no memory for values.
func TestTreeOfSeveralPages(t *testing.T) {
	t.Parallel()
	const keys, size = 10, 512 << 10
	a := startAgent(t)
	for i := range keys {
		a.put(t, fmt.Sprintf("/kv/tree/%d?flags=%d", i, i+1), strings.Repeat("v", size))
	}

	var entries []entry
	a.get(t, "/kv/tree/?recurse").wantStatus(t, http.StatusOK).decodeInto(t, &entries)
	if len(entries) != keys {
		t.Fatalf("got %d entries, want %d", len(entries), keys)
	}
	for i, e := range entries {
		if got, want := fmt.Sprintln(e.Key, e.Flags, len(e.Value)), fmt.Sprintln(fmt.Sprint("tree/", i), i+1, size); got != want {
			t.Errorf("key, flags and size are %q, want %q", got, want)
		}
	}

	pressure.Exhaust(t, a.Memory(), memory.GatewayResponses)
	a.get(t, "/kv/?keys&separator=/").wantStatus(t, http.StatusOK, `["tree/"]`)
}

// TestBlockingQueryWaitsForMemory: a query that has no memory for a change returns that change once it gets some.
func TestBlockingQueryWaitsForMemory(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, path := range []string{"/kv/k", "/kv/k?raw", "/kv/k?recurse"} {
		a.put(t, "/kv/k", "")
		index := a.get(t, path).index(t)

		release := pressure.Exhaust(t, a.Memory(), memory.GatewayResponses)
		pending := a.startBlockingRead(t, path, index)
		a.put(t, "/kv/k", strings.Repeat("v", 100_000))
		pressure.AwaitWaiter(t, a.Memory())
		release()

		got := pending.awaitResponse(t).wantStatus(t, http.StatusOK)
		if len(got.body) < 100_000 {
			t.Errorf("%s: got %s, want the new value", path, got.body)
		}
		if got.index(t) <= index {
			t.Errorf("%s: got index %d, want more than %d", path, got.index(t), index)
		}
	}
	pressure.AwaitReleased(t, a.Memory(), "consul_requests", "consul_responses")
}

// TestFullCatalog: a catalog at its memory limit rejects new records, and still accepts changes and deregistrations.
func TestFullCatalog(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"old"}`)
	a.get(t, "/agent/service/old").wantStatus(t, http.StatusOK)
	catalog := a.Memory().Consumer("consul_catalog", memory.State)
	if catalog.Used() == 0 {
		t.Error("the catalog is not charged")
	}
	rest := catalog.For("test")
	rest.ForceResize(a.Memory().Limit() / 4)
	a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"new"}`).wantStatus(t, http.StatusInsufficientStorage, "--max-memory")
	a.call(t, http.MethodPut, "/catalog/register", `{"Node":"new","Address":"127.0.0.1"}`).wantStatus(t, http.StatusInsufficientStorage)
	a.put(t, "/agent/service/register", `{"Name":"old","Port":80}`)
	a.put(t, "/agent/service/deregister/old", "")
	rest.Release()
	pressure.AwaitReleased(t, a.Memory(), "consul_catalog")
}
