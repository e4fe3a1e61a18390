package consulapi

import (
	"fmt"
	"net/http"
	"testing"
)

// TestOtherTenants: a request for a namespace, partition or peer other than the default is rejected, and changes nothing.
func TestOtherTenants(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, query := range []string{"ns=", "ns=default", "partition=default", "peer=", "dc=dc1"} {
		a.call(t, http.MethodPut, "/kv/config?"+query, "kept", "X-Consul-Namespace", "default").wantStatus(t, http.StatusOK)
	}

	for _, query := range []string{"ns=b", "ns=*", "ns=&ns=b", "partition=b", "peer=b", "peer=default", "sameness-group=b"} {
		a.call(t, http.MethodPut, "/kv/config?"+query, "lost").wantStatus(t, http.StatusBadRequest, "kvd has no")
		a.get(t, "/health/service/web?"+query).wantStatus(t, http.StatusBadRequest, "kvd has no")
	}
	for _, header := range []string{"X-Consul-Namespace", "X-Consul-Partition"} {
		a.call(t, http.MethodDelete, "/kv/config", "", header, "b").wantStatus(t, http.StatusBadRequest, "kvd has no")
	}

	for _, c := range []struct{ path, body string }{
		{"/txn", `[{"KV":{"Verb":"delete","Key":"config",%q:"b"}}]`},
		{"/txn", `[{"Node":{"Verb":"set","Node":{"Node":"n","Address":"10.1.1.1",%q:"b"}}}]`},
		{"/txn", `[{"Service":{"Verb":"set","Node":"n","Service":{"Service":"s",%q:"b"}}}]`},
		{"/txn", `[{"Check":{"Verb":"set","Check":{"Node":"n","CheckID":"c",%q:"b"}}}]`},
		{"/session/create", `{%q:"b"}`},
		{"/agent/service/register", `{"Name":"s",%q:"b"}`},
		{"/agent/check/register", `{"Name":"c","TTL":"1m",%q:"b"}`},
		{"/catalog/register", `{"Node":"n","Address":"10.1.1.1",%q:"b"}`},
		{"/catalog/register", `{"Node":"n","Address":"10.1.1.1","Service":{"Service":"s",%q:"b"}}`},
		{"/catalog/register", `{"Node":"n","Address":"10.1.1.1","Check":{"Name":"c",%q:"b"}}`},
		{"/catalog/deregister", `{"Node":"n",%q:"b"}`},
	} {
		for _, field := range []string{"Namespace", "Partition", "PeerName"} {
			a.call(t, http.MethodPut, c.path, fmt.Sprintf(c.body, field)).wantStatus(t, http.StatusBadRequest)
		}
	}
	for _, path := range []string{"/catalog/register", "/catalog/deregister"} {
		a.call(t, http.MethodPut, path, `{"Node":"n","Address":"10.1.1.1","Datacenter":"b"}`).wantStatus(t, http.StatusInternalServerError, "No path")
	}

	a.get(t, "/kv/config?raw").wantStatus(t, http.StatusOK, "kept")
}
