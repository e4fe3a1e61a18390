package consulapi

import (
	"net/http"
	"testing"
	"time"
)

// TestKeptConnection: a node keeps its connection to the cluster for a caller that gets error or plain-text responses. A
// new one for each request would be slow.
func TestKeptConnection(t *testing.T) {
	a := startAgent(t).startLaggingAgent(t)
	a.register(t, "10.0.0.7", `{"Name":"db"}`) // the directory keeps the connection of its first caller
	a.register(t, "10.0.0.8", `{"Name":"web"}`)
	countConns := func() int {
		a.node.mu.Lock()
		defer a.node.mu.Unlock()
		return len(a.node.conns)
	}
	before := countConns()
	for range 10 {
		a.callFrom(t, "10.0.0.8", http.MethodGet, "/kv/missing", "").wantStatus(t, http.StatusNotFound)
		a.callFrom(t, "10.0.0.8", http.MethodPut, "/session/create", `{"TTL":"none"}`).wantStatus(t, http.StatusInternalServerError)
		a.callFrom(t, "10.0.0.8", http.MethodGet, "/agent/health/service/id/web?format=text", "").wantStatus(t, http.StatusOK, "passing")
	}
	if now := countConns(); now > before+5 {
		t.Errorf("30 calls have opened %d connections", now-before)
	}
}

// TestWaitByHashIsIdle: a program that waits until the hash of its service changes causes no load, whatever has happened
// to the service's checks.
func TestWaitByHashIsIdle(t *testing.T) {
	t.Parallel()
	a := startAgent(t).startLaggingAgent(t)
	a.register(t, "10.0.0.7", `{"Name":"web","Check":{"TTL":"1m"}}`)
	a.callFrom(t, "10.0.0.7", http.MethodPut, "/agent/check/pass/service:web", "").wantStatus(t, http.StatusOK)
	hash := decode[struct{ ContentHash string }](t, a.callFrom(t, "10.0.0.7", http.MethodGet, "/agent/service/web", "")).ContentHash
	before, began := a.node.received.Load(), time.Now()
	a.callFrom(t, "10.0.0.7", http.MethodGet, "/agent/service/web?wait=500ms&hash="+hash, "").wantStatus(t, http.StatusOK, hash)
	if took := time.Since(began); took < 500*time.Millisecond {
		t.Errorf("the wait ended after %v", took)
	}
	if n := a.node.received.Load() - before; n > 100 {
		t.Errorf("the node has received %d messages for a call that waits", n)
	}
}
