package consulapi

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// fillQuota sets a quota for all data of Consul clients that is always full, and waits until writes are rejected.
func (a *agent) fillQuota(t *testing.T) {
	t.Helper()
	change := client.QuotaChange{Prefix: "{consul/dc1}", Keys: new(uint64(1)), Bytes: new(uint64(1))}
	if _, err := a.kvdClient(t).Admin().SetQuota(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	for i := 0; a.call(t, http.MethodPut, fmt.Sprint("/kv/", i), "x").StatusCode != http.StatusInsufficientStorage; i++ {
		time.Sleep(50 * time.Millisecond)
	}
}

// TestFullQuota: with a full quota, locks can still be released, sessions end, and checks change their status.
func TestFullQuota(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	destroyed, released := a.createSession(t, `{}`), a.createSession(t, `{"Behavior":"delete"}`)
	a.put(t, "/kv/destroyed?acquire="+destroyed, "x")
	a.put(t, "/kv/released?acquire="+released, "x")
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1m"}}`)
	a.put(t, "/agent/check/pass/service:web", "")
	a.fillQuota(t)

	a.call(t, http.MethodPut, "/kv/released?cas=7", strings.Repeat("x", 10_000)).wantStatus(t, http.StatusOK, "false")
	a.call(t, http.MethodPut, "/kv/new?cas=0", "x").wantStatus(t, http.StatusInsufficientStorage)

	a.put(t, "/session/destroy/"+destroyed, "")
	a.put(t, "/kv/released?release="+released, "x")
	for _, key := range []string{"destroyed", "released"} {
		if e := a.getEntry(t, key); e.Session != "" {
			t.Errorf("%s is still held: %+v", key, e)
		}
	}

	for _, c := range []struct{ call, status string }{{"fail", "critical"}, {"pass", "passing"}, {"warn", "warning"}} {
		a.put(t, fmt.Sprintf("/agent/check/%s/service:web?note=%s", c.call, strings.Repeat("why", 1000)), "")
		a.awaitHealth(t, "web", `"`+c.status+`"`)
	}

	a.call(t, http.MethodPut, "/txn", `[{"KV":{"Verb":"delete","Key":"nothing"}},{"KV":{"Verb":"set","Key":"new","Value":"MQ=="}}]`).
		wantStatus(t, http.StatusInsufficientStorage)
	a.put(t, "/agent/service/deregister/web", "")
}
