package web

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
)

// TestAdviceNamesNoKeys: if keys are not served, the plan does not name the busiest one either.
func TestAdviceNamesNoKeys(t *testing.T) {
	open := []client.Move{
		{Shard: 3, Slots: 1, Why: `most of its load is for the key or {tag} "alice"`},
		{Shard: 3, From: "n1", To: "n2", Why: "n2 is unreachable"},
		{Shard: 3, ToShard: 4, Slots: 300, Why: "n2 is unreachable"},
	}
	hideBusiestKeys(open)
	if strings.Contains(open[0].Why, "alice") || open[1].Why == "" || open[1].Why != open[2].Why {
		t.Errorf("the plan says %+v", open)
	}
}

// An event ID beyond all revisions is rejected. It must not wrap around to 0, which means the present.
func TestLastEventIDOverflow(t *testing.T) {
	c := &call{request: &http.Request{Header: http.Header{"Last-Event-Id": {"18446744073709551615"}}}}
	if from, _, err := c.watchStart(); err == nil {
		t.Errorf("got a watch from revision %d, want an error", from)
	}
}

// A lock request with both a lease and a TTL is not told that its lease is missing.
func TestLockWithLeaseAndTTL(t *testing.T) {
	err := takeLock(t.Context(), &call{params: url.Values{"lease": {"0000000000000001"}, "ttl": {"30s"}}})
	if want := "mutually exclusive"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

// Only a watch gets status 200 in place of 503, whatever the request accepts.
func TestOnlyWatchesFailWithStatus200(t *testing.T) {
	for _, route := range routes {
		r := httptest.NewRequest(route.method, "/v1/"+route.path, nil)
		r.Header.Set("Accept", "application/json, text/event-stream")
		w := httptest.NewRecorder()
		writeError(w, r, client.ErrUnavailable)

		want := http.StatusServiceUnavailable
		if route.path == "watch" {
			want = http.StatusOK
		}
		if w.Code != want {
			t.Errorf("%s: got status %d, want %d", route.pattern(), w.Code, want)
		}
	}
}

// All releases must compute the same fingerprint, also for a body that stands for none.
func TestEmptyBodyInFingerprint(t *testing.T) {
	for path, want := range map[string]string{"keys/a": "", "leases": "", "locks/a": "{}", "queues/a/pop": "{}"} {
		route, _, err := findRoute(http.MethodPost, path, false /* hasKey */)
		if err != nil {
			t.Fatal(err)
		}
		r := httptest.NewRequest(http.MethodPost, "/v1/"+path, strings.NewReader("{}"))
		c := &call{request: r, Exchange: gateway.NewMemory(nil, "http").NewExchange(httptest.NewRecorder(), r, nil)}
		if err := c.checkNoBody(t.Context(), route); err != nil || string(c.body) != want {
			t.Errorf("%s: got the body %q and %v, want %q", path, c.body, err, want)
		}
	}
}
