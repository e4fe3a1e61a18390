package consul

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// A blocking query does not fail because the previous query's group was canceled and has yet to exit.
func TestQueryAfterGroupIsCanceled(t *testing.T) {
	withSimCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *simCluster) {
		c.leader.put("kv/k", "v")
		index := c.leader.request(t.Context(), http.MethodGet, "kv/k", "").Header().Get("X-Consul-Index")
		query := func() { c.leader.succeed(http.MethodGet, "kv/k?wait=2s&index="+index, "") }
		gs := &c.leader.server.watcherGroups

		// With so many groups, one without callers is canceled immediately. Delay its exit by a second.
		query()
		gs.mu.Lock()
		for _, g := range gs.groups {
			cancel := g.cancel
			g.cancel = func() { time.AfterFunc(time.Second, cancel) }
		}
		for i := range maxGroups {
			gs.groups[groupKey{keys: span{from: fmt.Sprint(i)}}] = &watcherGroup{cancel: func() {}}
		}
		gs.mu.Unlock()

		query()
		query()
	})
}

// A blocking query checks the caller's certificate again after its wait, even if a compaction ended the wait.
func TestLoginIsRecheckedAfterCompaction(t *testing.T) {
	group := &watcherGroup{err: client.ErrCompacted, waiting: make(map[*call]uint64), idleTimer: time.NewTimer(time.Hour)}
	s := &Server{memory: gateway.NewMemory(nil, "consul")}
	s.watcherGroups.groups = map[groupKey]*watcherGroup{{}: group}
	request := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/v1/kv/k", nil)
	c := &call{
		Server:         s,
		ctx:            t.Context(),
		responseWriter: s.memory.NewExchange(httptest.NewRecorder(), request, nil /* slots */),
		recheckLogin:   func() error { return gateway.ErrUnknownCertificate },
	}

	if _, _, err := c.waitForChange(span{}, 1); !errors.Is(err, gateway.ErrUnknownCertificate) {
		t.Errorf("got %v, want %v", err, gateway.ErrUnknownCertificate)
	}
}

// TestIdleQueryReturnsWithinAMinute: proxies would cut a longer one. The unchanged index tells the client to query again.
func TestIdleQueryReturnsWithinAMinute(t *testing.T) {
	withSimCluster(t, sim.Config{}, func(t *testing.T, c *simCluster) {
		c.leader.put("kv/k", "v")
		index := c.leader.request(t.Context(), http.MethodGet, "kv/k", "").Header().Get("X-Consul-Index")
		for _, wait := range []string{"", "&wait=0s", "&wait=59s", "&wait=10m"} {
			began := time.Now()
			w := c.leader.request(t.Context(), http.MethodGet, "kv/k?index="+index+wait, "")
			if got := time.Since(began).Truncate(time.Second); got != gateway.MaxSilence {
				t.Errorf("%q: the query took %v, want %v", wait, got, gateway.MaxSilence)
			}
			if got := w.Header().Get("X-Consul-Index"); got != index {
				t.Errorf("%q: got the index %s, want %s", wait, got, index)
			}
		}
	})
}
