package consulapi

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"
)

// callFrom makes a call that seems to come from another host.
func (a *agent) callFrom(t *testing.T, host, method, path, body string) response {
	t.Helper()
	r := httptest.NewRequestWithContext(t.Context(), method, "/v1"+path, strings.NewReader(body))
	r.RemoteAddr = host + ":50000"
	w := httptest.NewRecorder()
	a.consul.ServeHTTP(w, r)
	got := response{w.Result(), w.Body.String()}
	got.Request = r
	return got
}

// register registers a service from a host.
func (a *agent) register(t *testing.T, host, body string) {
	t.Helper()
	a.callFrom(t, host, http.MethodPut, "/agent/service/register", body).wantStatus(t, http.StatusOK)
}

// decode returns the decoded response.
func decode[T any](t *testing.T, a response) (out T) {
	t.Helper()
	if err := json.Unmarshal([]byte(a.wantStatus(t, http.StatusOK).body), &out); err != nil {
		t.Fatalf("%v: %s", err, a.body)
	}
	return out
}

// TestCheckWithoutKind: a check that only has DeregisterCriticalServiceAfter is ignored, as in Consul. If it has other
// fields, but no kind, it is rejected.
func TestCheckWithoutKind(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"ID":"test","Name":"test","Tags":["test"],"Port":8080,"Address":"localhost",
		"Check":{"DeregisterCriticalServiceAfter":"10s"},"Checks":null}`)
	services := decode[map[string]struct{ ID, Service string }](t, a.get(t, "/agent/services"))
	if len(services) != 1 || services["test"].Service != "test" {
		t.Errorf("the services are %v", services)
	}
	if entries := decode[[]any](t, a.get(t, "/health/service/test?passing")); len(entries) != 1 {
		t.Errorf("%d services are healthy", len(entries))
	}

	for _, more := range []string{`"Status":"passing"`, `"Interval":"10s"`, `"Timeout":"1s"`} {
		a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"a","Check":{"DeregisterCriticalServiceAfter":"10s",`+more+`}}`).
			wantStatus(t, http.StatusBadRequest, "Invalid check: TTL must be > 0 for TTL checks")
	}
}

// TestServicesOfHosts: agent requests concern the services of the caller's host. The same ID on two hosts means two
// services.
func TestServicesOfHosts(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.register(t, "10.0.0.7", `{"Name":"web","Port":1}`)
	a.register(t, "10.0.0.8", `{"Name":"web","Port":2}`)
	a.register(t, "10.0.0.8", `{"Name":"db"}`)

	type entry struct {
		Node    struct{ Node, Address string }
		Service struct{ Port int }
	}
	entries := decode[[]entry](t, a.get(t, "/health/service/web"))
	if len(entries) != 2 || entries[0].Node.Address != "10.0.0.7" || entries[1].Service.Port != 2 {
		t.Fatalf("web is at %+v", entries)
	}
	for host, want := range map[string]int{"10.0.0.7": 1, "10.0.0.8": 2, "10.0.0.9": 0, "127.0.0.1": 0} {
		if services := decode[map[string]any](t, a.callFrom(t, host, http.MethodGet, "/agent/services", "")); len(services) != want {
			t.Errorf("%s has the services %v", host, services)
		}
	}

	a.callFrom(t, "10.0.0.9", http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusNotFound, `Unknown service ID "web"`)
	a.callFrom(t, "10.0.0.9", http.MethodPut, "/agent/service/deregister/db", "").wantStatus(t, http.StatusNotFound, `Unknown service ID "db"`)
	a.callFrom(t, "10.0.0.7", http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)
	entries = decode[[]entry](t, a.get(t, "/health/service/web"))
	if len(entries) != 1 || entries[0].Node.Address != "10.0.0.8" {
		t.Errorf("web is at %+v", entries)
	}
}

// TestOrderOfInstances: the catalog and the health of a service list its instances in the same order, because programs
// match them by position.
func TestOrderOfInstances(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, instance := range []string{"10.0.0.9 b", "10.0.0.10 z", "10.0.0.9 a", "10.0.0.10 a/b", "10.0.0.10 a"} {
		host, id, _ := strings.Cut(instance, " ")
		a.register(t, host, fmt.Sprintf(`{"Name":"web","ID":%q,"Check":{"TTL":"1m"}}`, id))
	}

	var catalog, health []string
	for _, e := range decode[[]struct{ Node, ServiceID string }](t, a.get(t, "/catalog/service/web")) {
		catalog = append(catalog, e.Node+" "+e.ServiceID)
	}
	for _, e := range decode[[]struct {
		Node    struct{ Node string }
		Service struct{ ID string }
		Checks  []struct{ ServiceID string }
	}](t, a.get(t, "/health/service/web")) {
		health = append(health, e.Node.Node+" "+e.Service.ID)
		if len(e.Checks) != 2 || e.Checks[1].ServiceID != e.Service.ID {
			t.Errorf("%s has the checks %v", e.Service.ID, e.Checks)
		}
	}

	if len(catalog) != 5 || !slices.Equal(catalog, health) {
		t.Errorf("catalog %v, health %v", catalog, health)
	}
}

// TestIndexOfServices: the index of the list of services rises when an instance is added or removed, even if the list
// stays the same.
func TestIndexOfServices(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.register(t, "10.0.0.7", `{"Name":"web"}`)
	index := a.get(t, "/catalog/services").index(t)
	for _, change := range []func(){
		func() { a.register(t, "10.0.0.8", `{"Name":"web"}`) },
		func() {
			a.callFrom(t, "10.0.0.8", http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)
		},
	} {
		pending := a.startBlockingRead(t, "/catalog/services", index)
		change()
		next := pending.awaitResponse(t).index(t)
		if next <= index {
			t.Errorf("the index went from %d to %d", index, next)
		}
		index = next
	}
}

// TestResponsesWithoutNull: responses contain no null. Go's client panics if a definition is null, and others expect
// lists.
func TestResponsesWithoutNull(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Tags":null,"Meta":null,"Check":{"TTL":"1m"}}`)
	a.put(t, "/agent/check/register", `{"Name":"machine","TTL":"1m"}`)
	a.put(t, "/catalog/register", `{"Node":"db1","Address":"10.1.1.1","Service":{"Service":"db"},"Check":{"Name":"x","Definition":null}}`)
	for _, path := range []string{
		"/agent/services", "/agent/checks", "/agent/service/web", "/agent/health/service/name/nothing", "/catalog/services", "/catalog/service/web",
		"/catalog/service/db", "/catalog/service/nothing", "/catalog/nodes", "/catalog/node/db1", "/catalog/node-services/db1", "/health/service/web",
		"/health/service/db", "/health/service/nothing", "/health/checks/web", "/health/checks/nothing", "/health/node/db1", "/health/node/nothing",
		"/health/state/any", "/health/state/warning", "/health/service/consul",
	} {
		if got := a.get(t, path); strings.Contains(got.body, "null") {
			t.Errorf("%s: %s", path, got.body)
		}
	}
}

// TestTTLCheck: a TTL check becomes critical without heartbeats, and blocking reads return then.
func TestTTLCheck(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1s"}}`)
	healthy := func(got response) bool { return got.body != "[]\n" }
	if healthy(a.get(t, "/health/service/web?passing")) {
		t.Error("a service is healthy before its first heartbeat")
	}

	a.put(t, "/agent/check/pass/service:web?note=fine", "")
	got := a.get(t, "/health/service/web?passing=1")
	if !healthy(got) || !strings.Contains(got.body, "fine") {
		t.Errorf("after a heartbeat: %s", got.body)
	}

	expired := a.startBlockingRead(t, "/health/service/web", got.index(t)).awaitResponse(t)
	if !strings.Contains(expired.body, `"critical"`) || !strings.Contains(expired.body, "TTL expired") {
		t.Errorf("without heartbeats: %s", expired.body)
	}

	a.put(t, "/agent/check/pass/service:web", "")
	if !healthy(a.get(t, "/health/service/web?passing")) {
		t.Error("a service is not healthy after a new heartbeat")
	}

	a.put(t, "/agent/check/warn/service:web", "")
	a.put(t, "/agent/check/fail/service:web", "")
	a.put(t, "/agent/check/update/service:web", `{"Status":"warning","Output":"half"}`)
	if got := a.get(t, "/health/state/warning"); !strings.Contains(got.body, "half") {
		t.Errorf("the checks with warnings are %s", got.body)
	}
}

// TestHeartbeatsWriteNothing: heartbeats and repeated registrations of a healthy service write nothing to the log.
func TestHeartbeatsWriteNothing(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const services = 50
	for i := range services {
		a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"s%d","Check":{"TTL":"10s","Status":"passing"}}`, i))
		// A busy host may need longer than the TTL for all registrations. So renew the earlier checks meanwhile,
		// each after every tenth registration.
		for earlier := i % 10; earlier < i; earlier += 10 {
			a.put(t, fmt.Sprintf("/agent/check/pass/service:s%d", earlier), "")
		}
	}

	before := a.Replica("{consul/dc1}").Applied
	var slowestRound time.Duration
	for round := range 20 {
		began := time.Now()
		for i := range services {
			a.put(t, fmt.Sprintf("/agent/check/pass/service:s%d?note=%d", i, round), "")
			a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"s%d","Check":{"TTL":"10s","Status":"passing"}}`, i))
		}
		slowestRound = max(slowestRound, time.Since(began))
	}

	if wrote := a.Replica("{consul/dc1}").Applied - before; wrote > services/2 {
		t.Errorf("%d heartbeats have caused %d log entries; the slowest round took %v, with a TTL of 10s", 20*services, wrote, slowestRound)
	}
}

// TestRegisterAgain: a service that is registered again keeps the status of its checks.
func TestRegisterAgain(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const web = `{"Name":"web","Check":{"TTL":"1m"}}`
	a.put(t, "/agent/service/register", web)
	a.put(t, "/agent/check/pass/service:web", "")
	a.put(t, "/agent/service/register", web)
	a.put(t, "/agent/service/register", `{"Name":"web","Port":80,"Check":{"TTL":"2m"}}`)
	if got := a.get(t, "/health/service/web?passing"); !strings.Contains(got.body, `"Port":80`) {
		t.Errorf("the service is %s", got.body)
	}

	a.put(t, "/agent/check/register", `{"Name":"more","ServiceID":"web","TTL":"1m"}`)
	a.put(t, "/agent/service/register?replace-existing-checks=true", web)
	if got := a.get(t, "/agent/checks"); strings.Contains(got.body, "more") {
		t.Errorf("the checks are %s", got.body)
	}

	a.put(t, "/agent/service/register", `{"ID":"web","Name":"other","Check":{"TTL":"1m"}}`)
	if got := a.get(t, "/catalog/services"); strings.Contains(got.body, "web") {
		t.Errorf("the ID belongs to two services: %s", got.body)
	}
}

// TestServiceWithSeveralPorts: a service with several ports lists all of them. Its field Port has the default one, for
// programs that only know this field.
func TestServiceWithSeveralPorts(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Ports":[{"Name":"admin","Port":81},{"Name":"http","Port":80,"Default":true}]}`)
	a.get(t, "/health/service/web").wantStatus(t, http.StatusOK,
		`"Port":80,"Ports":[{"Name":"admin","Port":81,"Default":false},{"Name":"http","Port":80,"Default":true}]`)
}

// TestMaintenance: services are not healthy while they, or their catalog node, are in maintenance.
func TestMaintenance(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web"}`)
	for _, path := range []string{"/agent/service/maintenance/web?", "/agent/maintenance?"} {
		a.put(t, path+"enable=true&reason=update", "")
		if got := a.get(t, "/health/service/web?passing"); got.body != "[]\n" {
			t.Errorf("%s: %s", path, got.body)
		}
		a.get(t, "/agent/health/service/id/web").wantStatus(t, http.StatusServiceUnavailable, `"maintenance"`, "update")
		a.put(t, path+"enable=false", "")
		a.get(t, "/agent/health/service/id/web?format=text").wantStatus(t, http.StatusOK, "passing")
	}
}

// TestServiceByHash: a program can wait until the hash of its own service changes, as load balancers do.
func TestServiceByHash(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web"}`)
	hash := decode[struct{ ContentHash string }](t, a.get(t, "/agent/service/web")).ContentHash
	pending := make(chan response, 1)
	go func() {
		got, _ := a.tryCall(t.Context(), http.MethodGet, "/agent/service/web?wait=1m&hash="+hash, "")
		pending <- got
	}()
	select {
	case got := <-pending:
		t.Fatalf("the service has not changed: %s", got.body)
	case <-time.After(50 * time.Millisecond):
	}
	a.put(t, "/agent/service/register", `{"Name":"web","Port":80}`)
	if got := <-pending; !strings.Contains(got.body, `"Port":80`) {
		t.Errorf("the service is %s", got.body)
	}
}

// TestSelectServices: services can be selected by tags, metadata and filters, and invalid filters are rejected.
func TestSelectServices(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.register(t, "10.0.0.7", `{"Name":"web","Tags":["V1","blue"],"Meta":{"os":"linux"}}`)
	a.register(t, "10.0.0.8", `{"Name":"web","Tags":["v1"]}`)

	for query, want := range map[string]int{
		"": 2, "tag=v1": 2, "tag=v1&tag=blue": 1, "tag=v2": 0, "node-meta=os:linux": 0, "filter=Service.Meta.os==linux": 1, "near=_agent": 2,
		"filter=Node.Address==%2210.0.0.8%22": 1, "filter=Checks.Status+!=+passing": 0, "dc=dc1": 2,
	} {
		if services := decode[[]any](t, a.get(t, "/health/service/web?"+query)); len(services) != want {
			t.Errorf("%q selects %d services, want %d", query, len(services), want)
		}
	}

	if services := decode[[]any](t, a.get(t, "/catalog/service/WEB?filter=ServiceMeta.os==linux")); len(services) != 1 {
		t.Errorf("a filter selects %d services", len(services))
	}
	if services := decode[map[string]any](t, a.callFrom(t, "10.0.0.7", http.MethodGet, "/agent/services?filter=Service==web", "")); len(services) != 1 {
		t.Errorf("a filter selects %d services", len(services))
	}

	for _, path := range []string{"/health/service/web", "/catalog/service/web", "/catalog/nodes", "/agent/services", "/agent/checks", "/health/state/any"} {
		a.get(t, path+"?filter=Nothing==1").wantStatus(t, http.StatusBadRequest, `Selector "Nothing" is not valid`)
	}
}

// TestCatalogErrors: mistakes get the same status and text as in Consul, because programs read them.
func TestCatalogErrors(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"CheckID":"http","HTTP":"http://localhost:1","Interval":"1m"}}`)

	for _, c := range []struct {
		method, path, body string
		status             int
		text               string
	}{
		{"PUT", "/agent/service/register", `{`, 400, "Request decode failed"},
		{"PUT", "/agent/service/register", `{"ID":"a"}`, 400, "Missing service name"},
		{"PUT", "/agent/service/register", `{"Name":"a","Address":"0.0.0.0"}`, 400, "Invalid service address"},
		{"PUT", "/agent/service/register", `{"Name":"a","Weights":{"Passing":-1}}`, 400, "Invalid Weights"},
		{"PUT", "/agent/service/register", `{"Name":"a","Meta":{"a b":"c"}}`, 400, "Invalid Service Meta"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"TTL":"often"}}`, 400, "Request decode failed"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"TTL":"1s","Interval":"1s"}}`, 400, "Invalid check: Interval and TTL cannot both be specified"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"HTTP":"http://a"}}`, 400, "Invalid check: Interval must be > 0"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"TTL":"1s","Status":"fine"}}`, 400, "Status for checks must 'passing', 'warning', 'critical'"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"Args":["/bin/true"],"Interval":"1s"}}`, 500, "Scripts are disabled on this agent"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"DockerContainerID":"a","Args":["b"],"Interval":"1s"}}`, 500, "Scripts are disabled"},
		{"PUT", "/agent/service/register", `{"Name":"a","Check":{"UDP":"localhost:1","Interval":"1s"}}`, 400, "Invalid check: kvd supports"},
		{"PUT", "/agent/service/register", `{"Name":"a","Ports":[{"Name":"a","Port":1}]}`, 400, "one of the Ports must be marked as Default"},
		{"PUT", "/agent/service/register", `{"Name":"a","Ports":[{"Port":1}]}`, 400, "Ports.Name cannot be empty"},
		{"PUT", "/agent/service/register", `{"Name":"a","Ports":[{"Name":"a","Port":1,"Default":true},{"Name":"a","Port":2}]}`, 400, `"a" has to be unique`},
		{"PUT", "/agent/service/register", `{"Name":"a","Ports":[{"Name":"a","Port":1,"Default":true},{"Name":"b","Port":2,"Default":true}]}`, 400, "only one port"},
		{"PUT", "/agent/service/register", `{"Name":"a","Port":65536}`, 400, "port 65536 is out of range (0 to 65535)"},
		{"PUT", "/agent/check/register", `{"TTL":"1s"}`, 400, "Missing check name"},
		{"PUT", "/agent/check/register", `{"Name":"a"}`, 400, "Invalid check: TTL must be > 0 for TTL checks"},
		{"PUT", "/agent/check/register", `{"Name":"a","DeregisterCriticalServiceAfter":"1m"}`, 400, "Invalid check: TTL must be > 0 for TTL checks"},
		{"PUT", "/agent/check/register", `{"Name":"a","TTL":"1s","ServiceID":"no"}`, 404, `ServiceID "no" does not exist`},
		{"PUT", "/agent/check/pass/no", "", 404, `Unknown check ID "no". Ensure that the check ID is passed, not the check name.`},
		{"PUT", "/agent/check/pass/http", "", 500, `CheckID "http" does not have associated TTL`},
		{"PUT", "/agent/check/deregister/no", "", 404, `Unknown check ID "no"`},
		{"PUT", "/agent/check/update/http", `{"Status":"fine"}`, 400, "Invalid check status: 'fine'"},
		{"PUT", "/agent/service/deregister/no", "", 404, `Unknown service ID "no". Ensure that the service ID is passed, not the service name.`},
		{"PUT", "/agent/service/maintenance/web", "", 400, "Missing value for enable"},
		{"PUT", "/agent/service/maintenance/web?enable=maybe", "", 400, `Invalid value for enable: "maybe"`},
		{"GET", "/agent/service/no", "", 404, "unknown service ID: no"},
		{"GET", "/agent/health/service/id/no", "", 404, ""},
		{"GET", "/health/service/", "", 400, "Missing service name"},
		{"GET", "/health/service/web?passing=maybe", "", 400, "Invalid value for ?passing"},
		{"GET", "/health/state/", "", 400, "Missing check state"},
		{"GET", "/health/node/", "", 400, "Missing node name"},
		{"GET", "/catalog/service/", "", 400, "Missing service name"},
		{"GET", "/catalog/node/", "", 400, "Missing node name"},
		{"GET", "/catalog/services?dc=mars", "", 500, "No path to datacenter"},
		{"PUT", "/catalog/register", `{"Node":"a"}`, 500, "Must provide address"},
		{"PUT", "/catalog/deregister", `{}`, 500, "Must provide node"},
	} {
		got := a.call(t, c.method, c.path, c.body)
		if got.StatusCode != c.status || !strings.Contains(got.body, c.text) {
			t.Errorf("%s %s %s: %d %s, want %d %s", c.method, c.path, c.body, got.StatusCode, got.body, c.status, c.text)
		}
	}

	a.callFrom(t, "10.0.0.7", http.MethodPut, "/agent/service/register", "").wantStatus(t, http.StatusBadRequest)
}
