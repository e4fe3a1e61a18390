package consulapi

import (
	"net/http"
	"testing"
)

// TestOtherHost: a call from one host changes and shows no service of another one, not even if only the other one
// has a service or a check with the ID. So a program can deregister its service twice, or send a late heartbeat.
func TestOtherHost(t *testing.T) {
	a := startAgent(t)
	const web = `{"Name":"web","Check":{"TTL":"1m"}}`
	for _, host := range []string{"10.0.0.7", "10.0.0.8"} {
		a.register(t, host, web)
	}
	a.callFrom(t, "10.0.0.7", http.MethodPut, "/agent/check/pass/service:web", "").wantStatus(t, http.StatusOK)
	a.callFrom(t, "10.0.0.8", http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)

	for _, c := range []struct{ method, path, body string }{
		{http.MethodPut, "/agent/service/deregister/web", ""},
		{http.MethodPut, "/agent/service/maintenance/web?enable=true", ""},
		{http.MethodPut, "/agent/check/register", `{"Name":"disk","ServiceID":"web","TTL":"1m"}`},
		{http.MethodPut, "/agent/check/deregister/service:web", ""},
		{http.MethodPut, "/agent/check/fail/service:web", ""},
		{http.MethodPut, "/agent/check/update/service:web", `{"Status":"critical"}`},
		{http.MethodGet, "/agent/service/web", ""},
		{http.MethodGet, "/agent/health/service/id/web", ""},
	} {
		if got := a.callFrom(t, "10.0.0.8", c.method, c.path, c.body); got.StatusCode != http.StatusNotFound {
			t.Errorf("%s %s: %s %s", c.method, c.path, got.Status, got.body)
		}
	}

	a.callFrom(t, "10.0.0.7", http.MethodGet, "/agent/health/service/id/web", "").wantStatus(t, http.StatusOK, `"AggregatedStatus":"passing"`)
}
