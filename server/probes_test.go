package server

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server/internal/connlimit"
)

// TestProbesAtFullBudget: probes succeed while HTTP clients hold the whole budget, and no client can keep their reserve.
func TestProbesAtFullBudget(t *testing.T) {
	budget := memory.NewBudget(64 << 20)
	connections := budget.Consumer("http_connections", memory.State)
	clients := connections.For("clients")
	clients.ForceResize(budget.Limit())

	server := httptest.NewUnstartedServer(reserveForProbes(connections, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
	listener := connlimit.New(server.Listener, "http", connlimit.HTTPFileSixteenths, new(connlimit.HostConnCounter), slog.New(slog.DiscardHandler))
	listener.Memory = connections
	server.Listener = listener
	server.Start()
	defer server.Close()

	for path, wantServed := range map[string]bool{"/livez": true, "/readyz": true, "/v1/watch": false} {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL+path, nil)
		if err != nil {
			t.Fatal(err)
		}
		resp, err := server.Client().Do(req)
		if (err == nil) != wantServed {
			t.Errorf("%s: got %v, want served = %t", path, err, wantServed)
		}
		if err != nil {
			continue
		}

		resp.Body.Close()
		if !resp.Close {
			t.Errorf("%s: the connection stays open, want it closed", path)
		}
	}
}
