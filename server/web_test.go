package server

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
)

// TestAPIWhileOpening: while a node opens its data, the HTTP API responds with errors in its usual format.
func TestAPIWhileOpening(t *testing.T) {
	w := httptest.NewRecorder()
	new(Node).guardAPI(nil).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/v1/keys/a", nil))
	var resp struct {
		Error struct{ Reason, Message string }
	}
	if err := json.Unmarshal(w.Body.Bytes(), &resp); err != nil || resp.Error.Reason != "unavailable" || resp.Error.Message == "" {
		t.Errorf("%q: %v", w.Body, err)
	}
	if w.Code != http.StatusServiceUnavailable || w.Header().Get("Retry-After") == "" {
		t.Errorf("status %d, %v", w.Code, w.Header())
	}

	browser := httptest.NewRequest(http.MethodGet, "/v1/watch", nil)
	browser.Header.Set("Accept", "text/event-stream")
	w = httptest.NewRecorder()
	new(Node).guardAPI(nil).ServeHTTP(w, browser)
	if w.Code != http.StatusOK || w.Body.String() != "retry: 1000\n\n" {
		t.Errorf("a browser that watches does not reconnect: status %d, %q", w.Code, w.Body)
	}

	write := httptest.NewRequest(http.MethodPut, "/v1/keys/a", nil)
	write.Header.Set("Accept", "text/event-stream")
	w = httptest.NewRecorder()
	new(Node).guardAPI(nil).ServeHTTP(w, write)
	if w.Code != http.StatusServiceUnavailable {
		t.Errorf("a write that accepts an event stream: got status %d, want 503", w.Code)
	}
}
