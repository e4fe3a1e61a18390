package client_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/server/gateway/web"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// httpAPI is the HTTP API of a cluster. Its connections to the nodes drop responses.
type httpAPI struct {
	*web.Server
	proxies *proxies
}

// proxiedNode connects its gateway to the cluster through the proxies.
type proxiedNode struct{ *embed.Node }

func (n proxiedNode) DialClient(ctx context.Context, addr string, asNode bool) (net.Conn, error) {
	return n.Node.DialClient(ctx, proxyPrefix+addr, asNode)
}

// runWithHTTPAPI runs a test with the HTTP API of a cluster, and a client that loses no responses.
func runWithHTTPAPI(t *testing.T, seed uint64, test func(t *testing.T, api httpAPI, cl *client.Client)) {
	t.Helper()
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, seed)
		defer p.close()
		n := c.Embedded(c.Names()[0]).(*embed.Node)
		s, err := n.OpenWeb(proxiedNode{n})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		cl, done := connect(t, c, client.Config{})
		defer done()
		test(t, httpAPI{s, p}, cl)
	})
}

// lossyCallTimeout is the timeout of requests whose responses are lost.
const lossyCallTimeout = 400 * time.Millisecond

// call sends a request. Until shortly before lossyCallTimeout, `lost` per thousand responses of the nodes are dropped.
func (a httpAPI) call(t *testing.T, lost int, method, path, body string, headers ...string) *httptest.ResponseRecorder {
	t.Helper()
	a.proxies.setFaults(faultCounts{loseReply: lost})
	defer time.AfterFunc(lossyCallTimeout/2, func() { a.proxies.setFaults(faultCounts{}) }).Stop()
	separator := "?"
	if strings.Contains(path, "?") {
		separator = "&"
	}
	req := httptest.NewRequestWithContext(t.Context(), method, path+separator+"timeout="+lossyCallTimeout.String(), strings.NewReader(body))
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	w := httptest.NewRecorder()
	a.ServeHTTP(w, req)
	return w
}

// TestHTTPIncrementSettled: if the response to an increment is lost, the HTTP API still responds with the sum. So callers
// know how often they have incremented.
func TestHTTPIncrementSettled(t *testing.T) {
	runWithHTTPAPI(t, seeded.Seed(t), func(t *testing.T, api httpAPI, cl *client.Client) {
		sum, settled := int64(0), 0
		for range 40 {
			began := time.Now()
			w := api.call(t, 500, http.MethodPost, "/v1/keys/hits?add=1", "") // drops the response to the read or to the write
			if strings.Contains(w.Body.String(), "outcome_unknown") {
				t.Fatalf("status %d: %s", w.Code, w.Body)
			}
			if w.Code != http.StatusOK {
				continue
			}

			if time.Since(began) >= lossyCallTimeout {
				settled++
			}
			sum++
			var got jsonapi.IncrementResponse
			if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil || got.Number != sum {
				t.Errorf("increment %d returns %s, %v", sum, w.Body, err)
			}
		}

		kv, err := cl.Get(t.Context(), "hits")
		if err != nil || string(kv.Value) != strconv.FormatInt(sum, 10) {
			t.Errorf("the key is %q after %d increments, %v", kv.Value, sum, err)
		}
		if settled == 0 {
			t.Error("no response to a write was lost")
		}
	})
}

// TestHTTPLockAfterLostResponse: a lock whose token did not reach the caller is free again, so that the caller can repeat
// the call.
func TestHTTPLockAfterLostResponse(t *testing.T) {
	runWithHTTPAPI(t, 1, func(t *testing.T, api httpAPI, cl *client.Client) {
		lease, err := cl.Grant(t.Context(), time.Minute, client.ForLock("door"))
		if err != nil {
			t.Fatal(err)
		}

		for _, holder := range []string{"ttl=1m", fmt.Sprintf("lease=%v", jsonapi.LeaseID(lease))} {
			path := "/v1/locks/door?" + holder
			if w := api.call(t, 1000, http.MethodPost, path, ""); w.Code != http.StatusServiceUnavailable {
				t.Errorf("%s: the response was lost, and the caller gets %d: %s", holder, w.Code, w.Body)
			}

			w := api.call(t, 0, http.MethodPost, path, "")
			if w.Code != http.StatusOK {
				t.Fatalf("%s: the second call gets %d: %s", holder, w.Code, w.Body)
			}
			var got jsonapi.LockResponse
			if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil {
				t.Fatal(err)
			}

			if w := api.call(t, 1000, http.MethodPost, path, ""); w.Code != http.StatusConflict {
				t.Errorf("%s: the lock is held, and the caller gets %d: %s", holder, w.Code, w.Body)
			}
			if err := cl.ReleaseLock(t.Context(), "door", got.Token); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// bodyOf returns the value of a put. A delete must have no body.
func bodyOf(method string) string { return map[string]string{http.MethodPut: "2"}[method] }

// TestHTTPWriteIfExistsAfterLostResponse: If-Match: * fails with 412 only if the key does not exist, even if responses are
// lost.
func TestHTTPWriteIfExistsAfterLostResponse(t *testing.T) {
	runWithHTTPAPI(t, 1, func(t *testing.T, api httpAPI, cl *client.Client) {
		if _, err := cl.Put(t.Context(), "there", []byte("1")); err != nil {
			t.Fatal(err)
		}
		for _, method := range []string{http.MethodPut, http.MethodDelete} {
			for key, want := range map[string]int{"there": http.StatusServiceUnavailable, "missing": http.StatusPreconditionFailed} {
				if w := api.call(t, 1000, method, "/v1/keys/"+key, bodyOf(method), "If-Match", "*"); w.Code != want {
					t.Errorf("%s %s: status %d, want %d: %s", method, key, w.Code, want, w.Body)
				}
			}
		}
		if kv, err := cl.Get(t.Context(), "there"); err != nil || string(kv.Value) != "1" {
			t.Errorf("the key is %q, %v", kv.Value, err)
		}
	})
}

// TestHTTPWriteIfExistsWithoutRead: If-Match: * needs the revision of the key, which callers without read permission do
// not get. So the write is denied immediately.
func TestHTTPWriteIfExistsWithoutRead(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		admin := c.EnableAccessControl(t.Context())
		if _, err := admin.Put(t.Context(), "there", []byte("1")); err != nil {
			t.Fatal(err)
		}
		if _, err := admin.Admin().UpdateRole(t.Context(), client.RoleChange{
			Name:        "writer",
			Grant:       []client.Permission{{Kind: "write"}},
			RawPrefixes: true,
		}); err != nil {
			t.Fatal(err)
		}
		user, err := admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "ann", Create: true, AddRoles: []string{"writer"}, Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}

		n := c.Embedded(c.Names()[0]).(*embed.Node)
		s, err := n.OpenWeb(n)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()

		for _, method := range []string{http.MethodPut, http.MethodDelete} {
			for key, want := range map[string]int{"there": http.StatusForbidden, "missing": http.StatusPreconditionFailed} {
				req := httptest.NewRequestWithContext(t.Context(), method, "/v1/keys/"+key+"?timeout=1s", strings.NewReader(bodyOf(method)))
				req.Header.Set("If-Match", "*")
				req.Header.Set("Authorization", "Bearer "+user.Token)
				w := httptest.NewRecorder()
				s.ServeHTTP(w, req)
				if w.Code != want {
					t.Errorf("%s %s: status %d, want %d: %s", method, key, w.Code, want, w.Body)
				}
			}
		}
	})
}
