package server

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/kvd-io/kvd/internal/timing"
)

// The paths of the HTTP API and of the dashboard, which Config.Web serves.
const (
	apiPath       = "/v1/"
	dashboardPath = "/ui/"
)

// addWeb combines the Config.Web handler with the node's own pages. It avoids ServeMux, whose path cleaning would alter
// keys that contain "//" or "..".
func (n *Node) addWeb(pages http.Handler) http.Handler {
	if n.cfg.Web == nil {
		return pages
	}

	web := n.cfg.Web(n)
	api := n.Site().BlockCrossOrigin(n.guardAPI(web))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case strings.HasPrefix(r.URL.Path, apiPath):
			n.awaitBootstrap(r.Context())
			api.ServeHTTP(w, r)
		case r.URL.Path == "/" || r.URL.Path == strings.TrimSuffix(dashboardPath, "/"):
			http.Redirect(w, r, dashboardPath, http.StatusFound)
		case strings.HasPrefix(r.URL.Path, dashboardPath):
			web.ServeHTTP(w, r)
		default:
			pages.ServeHTTP(w, r)
		}
	})
}

// guardAPI rejects requests that the node cannot serve yet, and credentials sent without TLS.
func (n *Node) guardAPI(web http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if status, err := n.checkTLS(r); err != nil {
			writeAPIError(w, r, status, err.Error())
			return
		}
		if !n.dataOpen.Load() {
			writeAPIError(w, r, http.StatusServiceUnavailable, errOpening.Error())
			return
		}

		if want := r.Header.Get(clusterHeader); want != "" && want != n.shardNode.Map().GetClusterId() {
			writeAPIError(w, r, http.StatusMisdirectedRequest, "this node is not a member of the cluster in the header "+clusterHeader)
			return
		}

		if r.TLS == nil && n.certificates != nil {
			n.auth.RecordHTTPPlaintext(r)
		}
		credentialsInClear := r.TLS == nil && r.Header.Get(authorizationHeader) != ""
		if credentialsInClear && !n.isLocal(r) {
			writeAPIError(w, r, http.StatusForbidden,
				"credentials must be sent over TLS to prevent eavesdropping: see docs/operations/security.md")
			return
		}
		web.ServeHTTP(w, r)
	})
}

// writeAPIError responds with an error in the API's format.
func writeAPIError(w http.ResponseWriter, r *http.Request, status int, message string) {
	reason := "invalid"
	switch status {
	case http.StatusForbidden:
		reason = "denied"
	case http.StatusMisdirectedRequest:
		reason = "other_cluster"
	case http.StatusServiceUnavailable:
		reason = "unavailable"
		// A browser reconnects an event stream only if it started successfully.
		isWatch := r.Method == http.MethodGet && strings.TrimSuffix(r.URL.Path, "/") == apiPath+"watch"
		if isWatch && strings.Contains(r.Header.Get("Accept"), "text/event-stream") {
			w.Header().Set("Content-Type", "text/event-stream")
			_, _ = io.WriteString(w, "retry: 1000\n\n")
			return
		}
		w.Header().Set("Retry-After", "1")
	}

	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	details := map[string]string{"reason": reason, "message": message}
	_ = json.NewEncoder(w).Encode(map[string]any{"error": details}) // the client may have disconnected
}

const authorizationHeader = "Authorization"

// isLocal reports whether a request comes from this host.
func (n *Node) isLocal(r *http.Request) bool {
	host, _, _ := net.SplitHostPort(r.RemoteAddr)
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}

// ServesKeys reports whether the HTTP port may serve keys while authentication is disabled: either the port is local to
// this host, or the operator has opted in. The port also serves metrics, so it may be open to monitoring systems.
func (n *Node) ServesKeys() bool { return isLoopback(n.ports.http.Addr()) || n.cfg.HTTPKeys }

// awaitBootstrap delays a request to a cluster that was just created, because no other node could serve it sooner.
func (n *Node) awaitBootstrap(ctx context.Context) {
	if !n.dataOpen.Load() || n.IsMember() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, timing.ClientRequest)
	defer cancel()
	n.shardNode.AwaitBootstrap(ctx)
}
