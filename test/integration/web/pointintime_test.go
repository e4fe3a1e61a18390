package web

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"
)

// TestPointsInTime: each parameter that takes a point in time accepts a revision, a timestamp and an age.
func TestPointsInTime(t *testing.T) {
	addr := startNode(t, nil)
	put := func(value string) string {
		return strings.Trim(call(t, http.MethodPut, addr, "/v1/keys/k", value).wantStatus(t, http.StatusOK).Header.Get("ETag"), `"`)
	}
	first := put("old")
	second := put("new")
	// changes returns the values that a watch sends before it ends by itself.
	changes := func(query string, headers ...string) (values []string) {
		events := watch(t, addr, "key=k&"+query, headers...)
		for e := events.next(t); e["event"] != "end"; e = events.next(t) {
			_, text, _ := strings.Cut(e["data"], `"text":"`)
			values = append(values, text[:3])
		}
		if events.Scan() {
			t.Errorf("%s: got %q after the end", query, events.Text())
		}
		return values
	}

	hourAgo := url.QueryEscape(time.Now().Add(-time.Hour).In(time.FixedZone("", 3600)).Format(time.RFC3339))
	for query, want := range map[string][]string{
		"since=" + first + "&until=" + first:    {"old"},
		"since=" + second + "&until=now":        {"new"},
		"revision=" + first + "&until=0s":       {"old", "new"},
		"since=" + hourAgo + "&until=" + second: {"old", "new"},
		"since=1h&until=now":                    {"old", "new"},
		"since=2h&until=1h":                     nil,
		"since=2h&until=" + hourAgo:             nil,
		"initial&until=now":                     {"new"},
		"until=now":                             nil,
		"until=" + first:                        nil,
	} {
		if got := changes(query); !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
	if got := changes("since=1h&until="+second, "Last-Event-ID", first); !slices.Equal(got, []string{"new"}) {
		t.Errorf("got %q from a resumed watch, want the second value", got)
	}
	if got := call(t, http.MethodGet, addr, "/v1/watch?until="+first, "").Header.Get("Watch-Until"); got != first {
		t.Errorf("got Watch-Until %q, want %s", got, first)
	}

	for asOf, status := range map[string]int{first: 200, hourAgo: 404, "1h": 404, "3600s": 404, "3600": 400, "2026-01-01T10:00": 400} {
		got := call(t, http.MethodGet, addr, "/v1/keys/k?as-of="+asOf, "").wantStatus(t, status)
		if status == http.StatusOK && got.body != "old" {
			t.Errorf("as-of=%s: got %q, want the first value", asOf, got.body)
		}
	}
	for _, query := range []string{"since=300", "until=300", "until=", "since=2026-01-01", "since=1h&initial", "since=1h&revision=" + first} {
		call(t, http.MethodGet, addr, fmt.Sprint("/v1/watch?", query), "").wantStatus(t, http.StatusBadRequest)
	}
}
