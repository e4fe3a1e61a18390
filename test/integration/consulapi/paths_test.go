package consulapi

import (
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestSlashesInPaths: the slash before a name may be missing or doubled. Slashes inside of a key are part of it.
func TestSlashesInPaths(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/config/app", "1")
	a.put(t, "/kv//config//db", "2")
	a.get(t, "/kv//config/app?raw").wantStatus(t, http.StatusOK, "1")
	a.get(t, "/kv/config//db?raw").wantStatus(t, http.StatusOK, "2")
	a.get(t, "/kv/config/db?raw").wantStatus(t, http.StatusNotFound)
	for _, path := range []string{"/kv?keys", "/kv/?keys", "/kv//?keys"} {
		a.get(t, path).wantStatus(t, http.StatusOK, `["config//db","config/app"]`)
	}
	a.get(t, "/catalog/service").wantStatus(t, http.StatusBadRequest, "Missing service name")
	a.get(t, "/kvs").wantStatus(t, http.StatusNotFound, "Invalid URL path")

	for _, path := range []string{"/kv?recurse", "/kv//?recurse"} {
		a.call(t, http.MethodDelete, path, "").wantStatus(t, http.StatusBadRequest, "would delete all keys")
	}
	a.call(t, http.MethodDelete, "/kv//config//?recurse", "").wantStatus(t, http.StatusOK)
	a.get(t, "/kv/?keys").wantStatus(t, http.StatusOK, `["config/app"]`)
	a.call(t, http.MethodDelete, "/kv/?recurse", "").wantStatus(t, http.StatusOK)
	a.get(t, "/kv/?keys").wantStatus(t, http.StatusOK, `[]`)
}

// TestHealthChecks: load balancers can check a node without credentials, by GET, HEAD or OPTIONS.
func TestHealthChecks(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.enableAccess(t, map[string][]client.Permission{})
	a.get(t, "/status/leader").wantStatus(t, http.StatusOK, `"127.0.0.1:8300"`)
	a.get(t, "/status/peers").wantStatus(t, http.StatusOK, `["127.0.0.1:8300"]`)
	a.call(t, http.MethodHead, "/status/leader", "").wantStatus(t, http.StatusOK)
	a.get(t, "/kv/a").wantStatus(t, http.StatusForbidden, "Permission denied")

	for path, allowed := range map[string]string{
		"/status/leader": "OPTIONS, GET", "/kv/a": "OPTIONS, GET, PUT, DELETE", "/agent/service/register": "OPTIONS, PUT", "": "OPTIONS, GET",
	} {
		root := *a
		if path == "" {
			root.url = strings.TrimSuffix(a.url, "/v1") + "/"
			root.get(t, "").wantStatus(t, http.StatusOK, "Consul API")
		}
		if got := root.call(t, http.MethodOptions, path, "").wantStatus(t, http.StatusOK).Header.Get("Allow"); got != allowed {
			t.Errorf("OPTIONS %s allows %q, want %q", path, got, allowed)
		}
		if got := root.call(t, http.MethodPost, path, "").wantStatus(t, http.StatusMethodNotAllowed).Header.Get("Allow"); got != allowed {
			t.Errorf("POST %s: the allowed methods are %q, want %q", path, got, allowed)
		}
	}

	a.call(t, http.MethodOptions, "/nothing", "").wantStatus(t, http.StatusNotFound)
}
