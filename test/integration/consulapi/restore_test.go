package consulapi

import (
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestRestoreWithLeased: 'kvctl backup restore --with-leased' restores keys without their leases. Then all sessions have
// ended, their locks are free, and checks are critical until the next heartbeat.
func TestRestoreWithLeased(t *testing.T) {
	a := startAgent(t)
	c := a.kvdClient(t)
	old := a.createSession(t, "")
	a.tryLock(t, "a", old)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1h","Status":"passing"}}`)
	// the Consul API accepts no DeregisterAfter below a minute.
	a.put(t, "/agent/service/register", `{"Name":"dead"}`)

	check := "{consul/dc1}sdead/" + a.Name() + "/dead/dead"
	restored := client.Txn{Then: []client.Op{
		client.OpPut(check, []byte(`{"CheckID":"dead","Status":"passing","Type":"ttl","TTL":1000000000,"DeregisterAfter":1000000}`),
			client.AllowReserved()),
		client.OpPut(check+"\x00t", nil, client.AllowReserved()),
	}}
	for kv, err := range c.Range(t.Context(), client.Prefix("{consul/dc1}")) {
		if err != nil {
			t.Fatal(err)
		}
		restored.Then = append(restored.Then, client.OpPut(kv.Key, kv.Value, client.AllowReserved()))
	}
	if _, err := c.Txn(t.Context(), restored); err != nil {
		t.Fatal(err)
	}

	if got := a.get(t, "/session/list"); got.body != "[]\n" {
		t.Errorf("the sessions are %s", got.body)
	}
	if e := a.getEntry(t, "a"); e.Session != "" || string(e.Value) != old {
		t.Errorf("the key is %+v", e)
	}
	a.call(t, http.MethodPut, "/session/renew/"+old, "").wantStatus(t, http.StatusNotFound)
	if got := a.call(t, http.MethodPut, "/kv/a?acquire="+old, ""); got.StatusCode != http.StatusInternalServerError {
		t.Errorf("a lock for a session that has ended: %s, %s", got.Status, got.body)
	}
	if got := a.tryLock(t, "a", a.createSession(t, "")); got != "true" {
		t.Errorf("the next session that wants the lock gets %s", got)
	}

	if got := a.get(t, "/health/service/web?passing"); got.body != "[]\n" {
		t.Errorf("a service without heartbeats is healthy: %s", got.body)
	}
	a.put(t, "/agent/check/pass/service:web", "")
	a.get(t, "/health/service/web?passing").wantStatus(t, http.StatusOK, `"web"`)

	got := a.get(t, "/catalog/services")
	for strings.Contains(got.body, "dead") { // until it has been critical for too long
		got = a.startBlockingRead(t, "/catalog/services", got.index(t)).awaitResponse(t)
	}
}
