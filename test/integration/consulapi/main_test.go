// Package consulapi tests the Consul API on real nodes, with the calls that programs make.
package consulapi

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/server/gateway/consul"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/parallel"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

func TestMain(m *testing.M) {
	if config := os.Getenv(readersEnv); config != "" {
		runReaders(config)
		return
	}
	parallel.SetDefault(4)
	os.Exit(inmemory.Run(m))
}

// callTimeout bounds a call, and is long enough for a busy host.
const callTimeout = time.Minute

// agent is a node with a port for Consul's clients. These call a node of kvd as they would call Consul's agent.
type agent struct {
	*embed.Node
	consul      *consul.Server
	url         string // URL of the API, without a slash at the end
	adminSocket string
	token       string // sent with each call; empty: none
	tlsDir      string // directory with the node's certificate and the audit log; empty disables TLS

	transport http.RoundTripper
}

// startAgent starts a node with a port for Consul's clients.
func startAgent(t testing.TB) *agent {
	t.Helper()
	return startSecureAgent(t, "")
}

// startSecureAgent is like startAgent, for a node with TLS and an audit log. tlsDir has the node's certificate, and gets the
// audit log.
func startSecureAgent(t testing.TB, tlsDir string) *agent {
	t.Helper()
	cfg := testnode.Config(t)
	cfg.ListenConsul = testnode.AnyPort
	cfg.AdminSocket = filepath.Join(cfg.DataDir, "admin.sock")
	if tlsDir != "" {
		cfg.TLSDir = tlsDir
		cfg.AuditLog = filepath.Join(tlsDir, "audit.log")
		cfg.AuditLevel = "write"
	}

	n := testnode.Start(t, cfg)
	return &agent{
		Node:        n,
		consul:      n.Consul(),
		url:         "http://" + n.ConsulAddr() + "/v1",
		adminSocket: cfg.AdminSocket,
		tlsDir:      tlsDir,
		transport:   http.DefaultTransport,
	}
}

// kvdClient returns a client of kvd's own API.
func (a *agent) kvdClient(t *testing.T) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{Endpoints: a.ClientAddrs()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// response is the response to a call, and its body.
type response struct {
	*http.Response
	body string
}

// call makes a call. headers are pairs of a name and a value. The path is not cleaned.
func (a *agent) call(t testing.TB, method, path, body string, headers ...string) response {
	t.Helper()
	got, err := a.tryCall(t.Context(), method, path, body, headers...)
	if err != nil {
		t.Fatal(err)
	}
	return got
}

// tryCall is like call, but can be used outside the test's goroutine.
func (a *agent) tryCall(ctx context.Context, method, path, body string, headers ...string) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, method, a.url+path, strings.NewReader(body))
	if err != nil {
		return response{}, err
	}
	if a.token != "" {
		req.Header.Set("X-Consul-Token", a.token)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
		if headers[i] == "Host" {
			req.Host = headers[i+1]
		}
	}

	resp, err := a.transport.RoundTrip(req) // does not follow redirects
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	return response{resp, string(data)}, err
}

func (a *agent) get(t testing.TB, path string) response {
	t.Helper()
	return a.call(t, http.MethodGet, path, "")
}

// put makes a PUT call that must succeed, and returns the body without its line break.
func (a *agent) put(t *testing.T, path, body string) string {
	t.Helper()
	return strings.TrimSpace(a.call(t, http.MethodPut, path, body).wantStatus(t, http.StatusOK).body)
}

// wantStatus fails the test unless the response has the given status and contains the given texts.
func (a response) wantStatus(t testing.TB, status int, texts ...string) response {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(a.body, text) {
			t.Errorf("%s %s: the response %q lacks %q", a.Request.Method, a.Request.URL, a.body, text)
		}
	}
	if a.StatusCode != status {
		t.Fatalf("%s %s: %s, want %d\n%s", a.Request.Method, a.Request.URL, a.Status, status, a.body)
	}
	return a
}

// index returns the X-Consul-Index of the response, from which the next blocking read waits.
func (a response) index(t testing.TB) uint64 {
	t.Helper()
	n, err := strconv.ParseUint(a.Header.Get("X-Consul-Index"), 10, 64)
	if err != nil || n == 0 {
		t.Fatalf("%s %s has the index %q, but Consul's clients only wait with an index above 0", a.Request.Method, a.Request.URL, a.Header.Get("X-Consul-Index"))
	}
	return n
}

// decodeInto decodes the response, which may have no other fields than v.
func (a response) decodeInto(t *testing.T, v any) {
	t.Helper()
	dec := json.NewDecoder(bytes.NewReader([]byte(a.body)))
	dec.DisallowUnknownFields()
	if err := dec.Decode(v); err != nil {
		t.Fatalf("%s %s: %v\n%s", a.Request.Method, a.Request.URL, err, a.body)
	}
}

// entry is a key in a response.
type entry struct {
	Key, Session                               string
	Value                                      []byte
	Flags, LockIndex, CreateIndex, ModifyIndex uint64
}

func (a *agent) getEntry(t *testing.T, key string) entry {
	t.Helper()
	var entries []entry
	a.get(t, "/kv/"+key).wantStatus(t, http.StatusOK).decodeInto(t, &entries)
	if len(entries) != 1 {
		t.Fatalf("%s has %d entries", key, len(entries))
	}
	return entries[0]
}

// createSession creates a session, and returns its ID.
func (a *agent) createSession(t *testing.T, body string) string {
	t.Helper()
	var made struct{ ID string }
	a.call(t, http.MethodPut, "/session/create", body).wantStatus(t, http.StatusOK).decodeInto(t, &made)
	return made.ID
}

// pendingRead receives the response to a blocking read.
type pendingRead chan response

// startBlockingRead starts a blocking read, which returns when something is newer than index.
func (a *agent) startBlockingRead(t *testing.T, path string, index uint64) pendingRead {
	t.Helper()
	pending := make(pendingRead, 1)
	ctx := t.Context()
	separator := "?"
	if strings.Contains(path, "?") {
		separator = "&"
	}
	go func() {
		defer close(pending)
		if got, err := a.tryCall(ctx, http.MethodGet, path+separator+"wait=5m&index="+strconv.FormatUint(index, 10), ""); err == nil {
			pending <- got
		}
	}()
	return pending
}

func (w pendingRead) awaitResponse(t *testing.T) response {
	t.Helper()
	got, ok := <-w
	if !ok {
		t.Fatal("a blocking read got no response")
	}
	return got
}
