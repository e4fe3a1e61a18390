package consulapi

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// enableAccess creates a user with a role for each entry, turns access control on, and returns the users' tokens.
func (a *agent) enableAccess(t *testing.T, users map[string][]client.Permission) map[string]string {
	t.Helper()
	c, err := client.New(client.Config{Endpoints: []string{"unix:" + a.adminSocket}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	tokens := map[string]string{}
	add := func(name, role string) string {
		user, err := c.Admin().UpdateUser(t.Context(), client.UserChange{Name: name, Create: true, AddRoles: []string{role}, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}
		return user.Token
	}
	for name, permissions := range users {
		if _, err := c.Admin().UpdateRole(t.Context(), client.RoleChange{Name: name, RawPrefixes: true, Grant: permissions}); err != nil {
			t.Fatal(err)
		}
		tokens[name] = add(name, name)
	}

	cfg := client.Config{Endpoints: a.ClientAddrs(), Token: add("root", "admin")}
	if a.tlsDir != "" {
		cfg.TLSDir = filepath.Join(a.tlsDir, "ca.crt")
	}
	root, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	if _, err := root.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}
	return tokens
}

// TestAdvisedPermissions: a denial recommends a command that grants only what the request needs. In particular, it does
// not grant access to the nodes' secret.
func TestAdvisedPermissions(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	token := a.enableAccess(t, map[string][]client.Permission{"app": {
		{Kind: "read", Prefix: "{consul/dc1}kapp/"}, {Kind: "write", Prefix: "{consul/dc1}kapp/"},
		{Kind: "read", Prefix: "{consul/dc1}kseen"}, {Kind: "write", Prefix: "{consul/dc1}e"},
	}})["app"]
	for _, c := range []struct{ method, path, advice string }{
		{http.MethodPut, "/kv/other", "--raw-prefix app read '{consul/dc1}kother'"},
		{http.MethodPut, "/kv/seen", "--raw-prefix app write '{consul/dc1}kseen'"},
		{http.MethodGet, "/kv/other/?recurse", "app read '{consul/dc1}kother/'"},
		{http.MethodGet, "/session/list", "app read '{consul/dc1}e'"},
		{http.MethodGet, "/agent/services", "app read '{consul/dc1}s'"},
	} {
		got := a.call(t, c.method, c.path, "", "X-Consul-Token", token).wantStatus(t, http.StatusForbidden).body
		if _, advice, _ := strings.Cut(got, "An administrator can run: "); strings.TrimSpace(advice) != "kvctl role grant "+c.advice {
			t.Errorf("%s %s: %s, want %s", c.method, c.path, got, c.advice)
		}
	}
}

// TestServicePermissions: an application needs permission to write its own service, and to read all services. It can
// change no other service.
func TestServicePermissions(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"db","Check":{"TTL":"1m"}}`)
	read, write := client.Permission{Kind: "read", Prefix: "{consul/dc1}s"}, client.Permission{Kind: "write", Prefix: "{consul/dc1}sweb/"}
	tokens := a.enableAccess(t, map[string][]client.Permission{"writer": {write}, "web": {read, write}, "reader": {read}})
	as := func(user, method, path, body string) response {
		return a.call(t, method, path, body, "X-Consul-Token", tokens[user])
	}

	const web = `{"Name":"web","Check":{"TTL":"1m"}}`
	as("writer", http.MethodPut, "/agent/service/register", web).wantStatus(t, http.StatusOK)
	as("writer", http.MethodPut, "/agent/service/register", `{"Name":"web","Check":{"AliasService":"db"}}`).
		wantStatus(t, http.StatusForbidden, "Permission denied")
	as("writer", http.MethodGet, "/health/service/web", "").wantStatus(t, http.StatusForbidden, "Permission denied")
	as("reader", http.MethodGet, "/health/service/web", "").wantStatus(t, http.StatusOK, `"web"`)
	as("reader", http.MethodPut, "/agent/service/register", web).wantStatus(t, http.StatusForbidden, "Permission denied") // even if the call changes nothing
	as("web", http.MethodPut, "/agent/service/register", web).wantStatus(t, http.StatusOK)

	as("reader", http.MethodPut, "/agent/service/register", `{"Name":"web","Port":1}`).wantStatus(t, http.StatusForbidden, "Permission denied")
	as("reader", http.MethodPut, "/agent/check/pass/service:web", "").wantStatus(t, http.StatusForbidden, "Permission denied")
	as("web", http.MethodPut, "/agent/check/pass/service:web", "").wantStatus(t, http.StatusOK)
	as("web", http.MethodPut, "/agent/check/pass/service:web", "").wantStatus(t, http.StatusOK)
	as("writer", http.MethodPut, "/agent/service/register", `{"ID":"unread","Name":"web","Check":{"TTL":"1m","Status":"passing"}}`).wantStatus(t, http.StatusOK)
	as("writer", http.MethodPut, "/agent/check/pass/service:unread", "").wantStatus(t, http.StatusOK)
	as("writer", http.MethodPut, "/agent/service/deregister/unread", "").wantStatus(t, http.StatusOK)
	as("web", http.MethodGet, "/agent/services", "").wantStatus(t, http.StatusOK, `"web"`)
	as("web", http.MethodPut, "/agent/service/register", `{"Name":"web","Check":{"HTTP":"http://localhost:1","Interval":"1s"}}`).
		wantStatus(t, http.StatusBadRequest, "if authentication is enabled, only nodes with certificates can run http checks")

	for _, path := range []string{
		"/agent/check/pass/service:db", "/agent/service/deregister/db", "/agent/service/maintenance/db?enable=true",
		"/agent/maintenance?enable=true",
	} {
		as("web", http.MethodPut, path, "").wantStatus(t, http.StatusForbidden, "Permission denied")
	}
	as("web", http.MethodPut, "/agent/service/register", `{"Name":"db"}`).wantStatus(t, http.StatusForbidden, "Permission denied")
	as("web", http.MethodPut, "/agent/service/register", `{"ID":"db","Name":"web"}`).wantStatus(t, http.StatusForbidden, "Permission denied")
	as("web", http.MethodPut, "/agent/service/deregister/web", "").wantStatus(t, http.StatusOK)

	a.get(t, "/health/service/db").wantStatus(t, http.StatusForbidden, "Permission denied")
	a.call(t, http.MethodGet, "/health/service/db", "", "X-Consul-Token", "invented").wantStatus(t, http.StatusForbidden, "ACL not found")
}

// TestKeyPermissions: a user with permissions on a prefix can use keys, locks and blocking reads there, and nowhere else.
func TestKeyPermissions(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/other", "secret")
	var permissions []client.Permission
	for _, prefix := range []string{"{consul/dc1}kapp/", "{consul/dc1}e"} {
		permissions = append(permissions, client.Permission{Kind: "read", Prefix: prefix}, client.Permission{Kind: "write", Prefix: prefix})
	}
	tokens := a.enableAccess(t, map[string][]client.Permission{"app": permissions, "reader": {{Kind: "read", Prefix: "{consul/dc1}kapp/"}}})
	as := func(user, method, path, body string) response {
		return a.call(t, method, path, body, "Authorization", "Bearer "+tokens[user])
	}

	as("app", http.MethodPut, "/kv/app/a", "1").wantStatus(t, http.StatusOK, "true")
	as("app", http.MethodPut, "/kv/app/a?cas=0", "1").wantStatus(t, http.StatusOK, "false")
	var session struct{ ID string }
	as("app", http.MethodPut, "/session/create", `{"TTL":"10s"}`).wantStatus(t, http.StatusOK).decodeInto(t, &session)
	as("app", http.MethodPut, "/kv/app/a?acquire="+session.ID, "2").wantStatus(t, http.StatusOK, "true")
	as("app", http.MethodPut, "/session/renew/"+session.ID, "").wantStatus(t, http.StatusOK)
	as("app", http.MethodPut, "/txn", `[{"KV":{"Verb":"check-session","Key":"app/a","Session":"`+session.ID+`"}},{"KV":{"Verb":"set","Key":"app/b"}}]`).
		wantStatus(t, http.StatusOK)
	index := as("reader", http.MethodGet, "/kv/app/?recurse", "").wantStatus(t, http.StatusOK, session.ID).index(t)
	as("app", http.MethodPut, "/session/destroy/"+session.ID, "").wantStatus(t, http.StatusOK)
	as("reader", http.MethodGet, fmt.Sprintf("/kv/app/?recurse&wait=1m&index=%d", index), "").wantStatus(t, http.StatusOK)

	for _, c := range []struct{ user, method, path, body string }{
		{"app", http.MethodPut, "/kv/other", ""}, {"app", http.MethodGet, "/kv/other", ""},
		{"app", http.MethodGet, "/kv/?keys", ""}, {"app", http.MethodGet, "/kv/other?index=1", ""},
		{"app", http.MethodPut, "/txn", `[{"KV":{"Verb":"get","Key":"other"}}]`}, {"app", http.MethodDelete, "/kv/?recurse", ""},
		{"reader", http.MethodPut, "/kv/app/a", ""}, {"reader", http.MethodDelete, "/kv/app/a", ""}, {"reader", http.MethodPut, "/session/create", ""},
	} {
		as(c.user, c.method, c.path, c.body).wantStatus(t, http.StatusForbidden, "Permission denied")
	}
	a.get(t, "/kv/app/a").wantStatus(t, http.StatusForbidden, "Permission denied")
	a.call(t, http.MethodGet, "/kv/app/a?token="+tokens["reader"], "").wantStatus(t, http.StatusOK)
}

// TestRevokedWhileWaiting: a blocking read is denied as soon as its user loses the permission.
func TestRevokedWhileWaiting(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/kv/a", "1")
	index := a.getEntry(t, "a").ModifyIndex
	tokens := a.enableAccess(t, map[string][]client.Permission{"app": {{Kind: "read", Prefix: "{consul/dc1}k"}}})

	pending := make(pendingRead, 1)
	go func() {
		defer close(pending)
		if got, err := a.tryCall(t.Context(), http.MethodGet, fmt.Sprintf("/kv/a?wait=5m&index=%d", index), "", "X-Consul-Token", tokens["app"]); err == nil {
			pending <- got
		}
	}()
	// Give the first read time to block.
	a.call(t, http.MethodGet, fmt.Sprintf("/kv/a?wait=50ms&index=%d", index), "", "X-Consul-Token", tokens["app"]).wantStatus(t, http.StatusOK)

	c, err := client.New(client.Config{Endpoints: []string{"unix:" + a.adminSocket}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	change := client.RoleChange{Name: "app", Revoke: []client.Permission{{Kind: "read", Prefix: "{consul/dc1}k"}}}
	if _, err := c.Admin().UpdateRole(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	pending.awaitResponse(t).wantStatus(t, http.StatusForbidden, "Permission denied")
}

// TestTokenWithoutTLS: a token that comes from another host without TLS is rejected, because others may have read it.
func TestTokenWithoutTLS(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	for _, token := range []string{"", "secret"} {
		req := httptest.NewRequest(http.MethodGet, "/v1/status/peers", nil)
		req.RemoteAddr = "192.0.2.1:1234"
		req.Header.Set("X-Consul-Token", token)
		w := httptest.NewRecorder()
		a.consul.ServeHTTP(w, req)
		if (w.Code == http.StatusForbidden) != (token != "") {
			t.Errorf("with the token %q: %d %s", token, w.Code, w.Body)
		}
	}
}

// awaitAuditLine waits for a line in the audit log that contains all given parts.
func (a *agent) awaitAuditLine(t *testing.T, parts ...string) {
	t.Helper()
	for deadline := time.Now().Add(callTimeout); ; time.Sleep(10 * time.Millisecond) {
		log, err := os.ReadFile(filepath.Join(a.tlsDir, "audit.log"))
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(log)) {
			if !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) }) {
				return
			}
		}
		if time.Now().After(deadline) {
			t.Fatalf("no line of the audit log has %q:\n%s", parts, log)
		}
	}
}

// TestChecksWithAuth: with authentication enabled, a node runs only checks that were registered through the Consul API,
// with the permissions of the user who registered them. A check that was written with kvd's own API could name any host
// and any user.
func TestChecksWithAuth(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	authority, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	files, err := authority.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if err := cluster.WriteCertificates(dir, files); err != nil {
		t.Fatal(err)
	}

	a := startSecureAgent(t, dir)
	roots := x509.NewCertPool()
	roots.AddCert(authority.SigningCertificate())
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	defer transport.CloseIdleConnections()
	a.transport, a.url = transport, strings.Replace(a.url, "http", "https", 1)

	var status, registered, forged atomic.Int32
	status.Store(http.StatusOK)
	service := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/up" {
			registered.Add(1)
		} else {
			forged.Add(1)
		}
		w.WriteHeader(int(status.Load()))
	}))
	defer service.Close()

	tokens := a.enableAccess(t, map[string][]client.Permission{"web": {{Kind: "read", Prefix: "{consul/dc1}s"}, {Kind: "write", Prefix: "{consul/dc1}sweb/"}}})
	a.token = tokens["web"]
	a.put(t, "/agent/service/register", fmt.Sprintf(`{"Name":"web","Check":{"HTTP":"%s/up","Interval":"1s"}}`, service.URL))
	a.awaitHealth(t, "web", "200 OK")
	a.put(t, "/agent/service/register", `{"ID":"proxy","Name":"web","Check":{"AliasService":"web"}}`)
	a.awaitHealth(t, "web", "service web on "+a.Name()+" is passing")
	a.call(t, http.MethodPut, "/agent/service/register", `{"Name":"db"}`).wantStatus(t, http.StatusForbidden)
	a.awaitAuditLine(t, `"user":"web"`, `"from":"127.0.0.1"`, `{consul/dc1}sweb/`, `"result":"ok"`)
	a.awaitAuditLine(t, `"user":"web"`, `"from":"127.0.0.1"`, `{consul/dc1}sdb/`, `"result":"denied"`)

	c, err := client.New(client.Config{Endpoints: a.ClientAddrs(), Token: a.token, TLSDir: filepath.Join(dir, "ca.crt")})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	key := "{consul/dc1}sweb/" + a.Name() + "/web/service:web"
	record, err := c.Get(t.Context(), key)
	if err != nil {
		t.Fatal(err)
	}
	other := strings.ReplaceAll(string(record.Value), "/up", "/other")
	for id, text := range map[string]string{"2": other, "3": strings.Replace(other, `"User":"web"`, `"User":"root"`, 1)} {
		if _, err := c.Put(t.Context(), key+id, []byte(text), client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}

	wantChecks := registered.Load() + 3
	poll.Eventually(t, callTimeout, 10*time.Millisecond, poll.True("three more checks", func() bool { return registered.Load() >= wantChecks }))
	if n := forged.Load(); n != 0 {
		t.Errorf("the node made %d checks that no client has registered", n)
	}

	status.Store(http.StatusInternalServerError)
	a.awaitHealth(t, "web", "500 Internal Server Error")
	if _, err := c.Get(t.Context(), "{consul/}secret"); !errors.Is(err, client.ErrDenied) {
		t.Errorf("a user can read the secret of the nodes: %v", err)
	}
}
