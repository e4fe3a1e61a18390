package consulapi

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// awaitHealth waits until the health of a service contains a text.
func (a *agent) awaitHealth(t *testing.T, service, text string) {
	t.Helper()
	got := a.get(t, "/health/service/"+service)
	for !strings.Contains(got.body, text) {
		got = a.startBlockingRead(t, "/health/service/"+service, got.index(t)).awaitResponse(t)
	}
}

// TestHTTPCheck: a node makes HTTP checks, and writes to the log only when the result changes.
func TestHTTPCheck(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	var status, calls atomic.Int32
	status.Store(http.StatusOK)
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		w.WriteHeader(int(status.Load()))
		fmt.Fprint(w, r.URL.Path)
	}))
	defer web.Close()

	a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web","Check":{"HTTP":"%s/up","Interval":"1s"}}`, web.URL))
	a.awaitHealth(t, "web", "200 OK Output: /up")

	before := a.Replica("{consul/dc1}").Applied
	wantChecks := calls.Load() + 3
	poll.Eventually(t, callTimeout, 10*time.Millisecond, poll.True("three more checks", func() bool { return calls.Load() >= wantChecks }))
	if wrote := a.Replica("{consul/dc1}").Applied - before; wrote > 1 {
		t.Errorf("checks with the same result have caused %d log entries", wrote)
	}

	status.Store(http.StatusTooManyRequests)
	a.awaitHealth(t, "web", `"warning"`)
	status.Store(http.StatusInternalServerError)
	a.awaitHealth(t, "web", `"critical"`)
	a.put(t, "/agent/service/deregister/web", "")
}

// TestHangingChecks: checks that hang do not delay others, even if there are more of them than a node makes at a time.
func TestHangingChecks(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	blackhole, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0") // accepts connections, and never responds
	if err != nil {
		t.Fatal(err)
	}
	defer blackhole.Close()

	hangingCheck := fmt.Sprintf(`{"HTTP":"http://%s/","Interval":"1s","Timeout":"1m"}`, blackhole.Addr())
	checks := strings.Repeat(hangingCheck+",", 49) + hangingCheck
	for i := range 8 {
		a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"silent%d","Checks":[%s]}`, i, checks))
	}
	time.Sleep(time.Second) // until the node has started these checks. If it has not, the test only checks less

	a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"good","Check":{"TCP":%q,"Interval":"1s"}}`, a.ClientAddrs()[0]))
	a.awaitHealth(t, "good", "TCP connect")
}

// TestFirstFailure: a check that has never passed has the reason in its output.
func TestFirstFailure(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"closed","Check":{"HTTP":"http://localhost:1/","Interval":"1s"}}`)
	a.awaitHealth(t, "closed", "connection refused")
	a.put(t, "/agent/service/register", `{"Name":"alias","Check":{"AliasService":"nothing"}}`)
	a.awaitHealth(t, "alias", "service nothing is not registered")
	a.put(t, "/agent/service/register", `{"Name":"full","Check":{"TTL":"1m"}}`)
	a.put(t, "/agent/check/fail/service:full?note=disk+full", "")
	a.get(t, "/health/service/full").wantStatus(t, http.StatusOK, `"Output":"disk full"`)
}

// TestUnknownFields: unknown fields are rejected, as in Consul, because a misspelt field would mean a missing check.
// Known ones are accepted with underscores, too.
func TestUnknownFields(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, tc := range []struct{ path, body, name string }{
		{"/agent/service/register", `{"Name":"a","Chek":{"TTL":"10s"}}`, "Chek"},
		{"/agent/service/register", `{"Name":"a","Check":{"TTL":"10s","time_out":1,"Scrpt":1}}`, "Scrpt"},
		{"/agent/service/register", `{"Name":"a","Weights":{"Pasing":1}}`, "Pasing"},
		{"/agent/service/register", `{"Name":"a","Namespace":"b"}`, "Namespace"},
		{"/agent/check/register", `{"Name":"a","TTL":"10s","dead_line":1}`, "dead_line"},
		{"/agent/check/update/a", `{"Status":"passing","Otput":""}`, "Otput"},
		{"/catalog/register", `{"Node":"a","Address":"10.0.0.7","Servce":{}}`, "Servce"},
		{"/catalog/deregister", `{"Node":"a","ServceID":"b"}`, "ServceID"},
	} {
		a.call(t, http.MethodPut, tc.path, tc.body).wantStatus(t, http.StatusBadRequest, "Request decode failed: json: unknown field \""+tc.name+"\"")
	}

	a.put(t, "/agent/service/register", `{"name":"a","enable_tag_override":true,"tagged_addresses":{"lan":{"address":"10.0.0.7","port":1}},"Token":"",
		"Connect":{"Native":true},"Proxy":{"Config":{}},"check":{"ttl":"10s","deregister_critical_service_after":"1m","service_id":"a","ProxyHTTP":""}}`)
	a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"a","Connect":{"sidecar_service":{"Port":1}}}`).
		wantStatus(t, http.StatusBadRequest, "no service mesh")
	a.put(t, "/session/create", `{"Nme":"Consul accepts unknown fields here"}`)
}

// TestProxiedCheck: a node rejects checks from a caller that comes through a proxy, because it does not know the caller's
// host.
func TestProxiedCheck(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, check := range []string{`"HTTP":"http://localhost:1"`, `"TCP":"localhost:1"`, `"GRPC":"localhost:1"`} {
		a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"web","Check":{`+check+`,"Interval":"1s"}}`, "X-Forwarded-For", "10.0.0.1").
			wantStatus(t, http.StatusBadRequest, "came through a proxy")
	}
	a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1s"}}`, "X-Forwarded-For", "10.0.0.1").wantStatus(t, http.StatusOK)
}

// TestDeregisterCritical: a service that was critical for too long is removed, and a healthy one is not. The test
// writes the checks with kvd's own API, because Consul's accepts no time below a minute.
func TestDeregisterCritical(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	c := a.kvdClient(t)
	for _, name := range []string{"ill", "well"} {
		a.put(t, "/agent/service/register", `{"Name":"`+name+`"}`)
		status := map[string]string{"ill": "critical", "well": "passing"}[name]
		record := fmt.Sprintf(`{"CheckID":%q,"Status":%q,"Type":"ttl","DeregisterAfter":1000000}`, name, status)
		if _, err := c.Put(t.Context(), "{consul/dc1}s"+name+"/"+a.Name()+"/"+name+"/"+name, []byte(record), client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}
	got := a.get(t, "/catalog/services")
	for strings.Contains(got.body, "ill") {
		got = a.startBlockingRead(t, "/catalog/services", got.index(t)).awaitResponse(t)
	}
	if !strings.Contains(got.body, "well") {
		t.Errorf("the services are %s", got.body)
	}
}

// TestAliasCheck: an alias check has the status of another service, and blocking reads return when it changes.
func TestAliasCheck(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1m"}}`)
	a.put(t, "/agent/service/register", `{"Name":"proxy","Check":{"AliasService":"web"}}`)
	a.put(t, "/agent/check/pass/service:web", "")
	a.awaitHealth(t, "proxy", "service web on "+a.Name()+" is passing")
	a.put(t, "/agent/check/warn/service:web", "")
	a.awaitHealth(t, "proxy", `"warning"`)
	a.put(t, "/agent/service/deregister/web", "")
	a.awaitHealth(t, "proxy", "service web is not registered")
	for check, text := range map[string]string{
		`"AliasService":"proxy"`:               "alias of its own service",
		`"AliasService":"web","Interval":"1s"`: "Interval cannot be set for Alias checks",
		`"AliasService":"web","TTL":"1s"`:      "TTL must be not be set for Alias checks",
	} {
		a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"proxy","Check":{`+check+`}}`).wantStatus(t, http.StatusBadRequest, text)
	}
}
