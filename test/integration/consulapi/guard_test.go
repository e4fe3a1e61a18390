package consulapi

import (
	"encoding/json"
	"net/http"
	"testing"
)

// TestForeignPages: web pages of other sites can neither read nor write, even if their host name leads to the port.
func TestForeignPages(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/a", "1")
	for _, site := range []string{"cross-site", "same-site"} {
		a.call(t, http.MethodGet, "/kv/a", "", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
		a.call(t, http.MethodPut, "/kv/a", "evil", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
	}
	a.call(t, http.MethodPut, "/kv/a", "evil", "Origin", "http://evil.example").wantStatus(t, http.StatusForbidden)
	a.call(t, http.MethodGet, "/kv/a", "", "Host", "evil.example").wantStatus(t, http.StatusMisdirectedRequest)
	got := a.get(t, "/kv/a?raw")
	if got.body != "1" || got.Header.Get("X-Content-Type-Options") != "nosniff" || got.Header.Get("Content-Security-Policy") != "sandbox" {
		t.Errorf("the key has %q, with the headers %v", got.body, got.Header)
	}
}

// TestAgentSelf: /agent/self and /status have the fields that programs read when they start.
func TestAgentSelf(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	var self struct {
		Config struct {
			Datacenter, NodeName, Version string
			SessionTTLMin                 int64
		}
		Member struct{ Addr, Name string }
	}
	if err := json.Unmarshal([]byte(a.get(t, "/agent/self").wantStatus(t, http.StatusOK).body), &self); err != nil {
		t.Fatal(err)
	}
	if c := self.Config; c.Datacenter != "dc1" || c.NodeName != "n1" || c.SessionTTLMin <= 0 || c.Version == "" || self.Member.Addr != "127.0.0.1" {
		t.Errorf("%+v", self)
	}
	a.get(t, "/status/leader").wantStatus(t, http.StatusOK, `"127.0.0.1:8300"`)
	a.get(t, "/status/peers").wantStatus(t, http.StatusOK, `["127.0.0.1:8300"]`)
}
