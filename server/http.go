package server

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"runtime"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// Timeouts of the HTTP port. There is no write timeout, because the client chooses the duration of a profile.
const (
	httpHeaderTimeout = 5 * time.Second
	httpIdleTimeout   = 2 * time.Minute
)

var errTLSRequired = errors.New("this cluster requires TLS: use https:// with the cluster's ca.crt")

// noGrant marks pages that require neither a permission nor TLS, because Kubernetes probes have neither. These pages show
// details only to callers with the view permission.
const noGrant = kvdpb.Grant_KIND_UNSPECIFIED

// httpPage is an endpoint on the HTTP port.
type httpPage struct {
	pattern       string           // http.ServeMux pattern
	requiredGrant kvdpb.Grant_Kind // the grant that a caller needs
	handler       func(n *Node) http.Handler
}

// httpPages are all pages of the HTTP port.
var httpPages = []httpPage{
	{"GET /livez", noGrant, func(n *Node) http.Handler {
		noWarning := func() error { return nil }
		return n.healthPage(n.checkLiveness, noWarning)
	}},
	{"GET /readyz", noGrant, func(n *Node) http.Handler {
		return n.healthPage(n.probeReadiness, n.readyWarning)
	}},
	{"GET /version", kvdpb.Grant_KIND_VIEW, func(n *Node) http.Handler {
		return jsonPage(map[string]string{
			"node":    n.cfg.Name,
			"version": n.cfg.Version,
			"go":      runtime.Version(),
			"os":      runtime.GOOS,
			"arch":    runtime.GOARCH,
		})
	}},
	{"GET /metrics", kvdpb.Grant_KIND_VIEW, (*Node).metricsPage},
	{"GET /debug/settings", kvdpb.Grant_KIND_OPERATE, func(n *Node) http.Handler { return jsonPage(n.cfg.Settings) }},
	{"GET /debug/log", kvdpb.Grant_KIND_OPERATE, func(n *Node) http.Handler { return n.recentLog.lines }},
	{"GET /debug/pprof/", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Index)},
	{"GET /debug/pprof/cmdline", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Cmdline)},
	{"GET /debug/pprof/profile", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Profile)},
	{"GET /debug/pprof/symbol", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Symbol)},
	{"POST /debug/pprof/symbol", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Symbol)},
	{"GET /debug/pprof/trace", kvdpb.Grant_KIND_OPERATE, handlerOf(pprof.Trace)},
}

func handlerOf(f http.HandlerFunc) func(*Node) http.Handler {
	return func(*Node) http.Handler { return f }
}

func (n *Node) metricsPage() http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		gatherers := prometheus.Gatherers{n.cfg.Registry}
		api := n.readyAPI.Load()
		caller := n.auth.HTTPCaller(r)
		if api != nil && caller != nil {
			if !n.ServesKeys() && n.Rights() != kvdpb.AccessState_RIGHTS_ON {
				caller = nil // a port that serves no keys does not name them either
			}
			gatherers = append(gatherers, api.AllShardMetricsFor(caller), n.queueMetrics(r.Context(), caller))
		}
		promhttp.HandlerFor(gatherers, promhttp.HandlerOpts{EnableOpenMetrics: true}).ServeHTTP(w, r)
	})
}

func jsonPage(fields map[string]string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(fields) // the client may have disconnected
	})
}

// newHTTPServer returns the server for the HTTP port.
func (n *Node) newHTTPServer() *http.Server {
	mux := http.NewServeMux()
	for _, p := range httpPages {
		handler := p.handler(n)
		if p.requiredGrant != noGrant {
			handler = n.requireGrant(p.requiredGrant, handler)
		}
		// Keep other sites from starting a profile.
		if p.requiredGrant == kvdpb.Grant_KIND_OPERATE {
			handler = n.Site().BlockCrossOrigin(handler)
		}
		mux.Handle(p.pattern, handler)
	}

	handler := n.addWeb(mux)
	if isLoopback(n.ports.http.Addr()) {
		handler = n.Site().RequireLocalHost(handler, n.ports.http.Addr())
	}

	return &http.Server{
		Handler:           reserveForProbes(n.ports.http.Memory, drain.Handler(handler)),
		ReadHeaderTimeout: httpHeaderTimeout,
		IdleTimeout:       httpIdleTimeout,
		ErrorLog:          slog.NewLogLogger(n.recentLog, slog.LevelWarn),
	}
}

// reserveForProbes keeps the health checks reachable while clients exhaust the memory budget, because Kubernetes would
// otherwise kill the node. A connection beyond the budget may send one probe, and is closed on any other request.
func reserveForProbes(connections *memory.Consumer, next http.Handler) http.Handler {
	connections.SetOverflow("probe_connections")
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		local, _ := r.Context().Value(http.LocalAddrContextKey).(net.Addr)
		if memory.ConnOf(local).IsOverflow() {
			isProbe := r.URL.Path == "/livez" || r.URL.Path == "/readyz"
			if !isProbe || r.ContentLength != 0 {
				panic(http.ErrAbortHandler)
			}
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})
}

// Site returns the host names that the node's HTTP ports accept.
func (n *Node) Site() secure.Site {
	return secure.Site{
		OwnHosts:            append(n.cfg.hosts(), n.cfg.CertificateHosts...),
		AllowedHosts:        n.cfg.AllowedHosts,
		AllowedHostsSetting: "--" + allowedHostsFlag,
	}
}

// healthPage responds with "ok", and a warning on a second line if there is one. If check fails, it responds with status
// 503 and the reason. Callers who may not view the cluster get neither warning nor reason.
func (n *Node) healthPage(check, warning func() error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		_, tlsErr := n.checkTLS(r)
		caller := n.auth.HTTPCaller(r)
		mayView := false
		if tlsErr == nil && caller != nil {
			// Unlike RequireClusterGrant, this does not count an unauthenticated probe as a denial.
			mayView = caller.OnlyCountsDenials() || caller.HasClusterGrant(kvdpb.Grant_KIND_VIEW)
		}
		// Clients compare the clusters of their endpoints. An empty ID makes them query the node again.
		isLoggedIn := tlsErr == nil && caller != nil && caller.HasLogin()
		if mayView || isLoggedIn {
			n.identify(w)
		}
		if !n.IsMember() && !mayView {
			w.Header().Set(clusterHeader, "")
		}

		switch err := check(); {
		case err == nil:
			fmt.Fprintln(w, "ok")
			if err := warning(); err != nil && mayView {
				fmt.Fprintln(w, "warning:", err)
			}
		case !mayView:
			http.Error(w, "not ready", http.StatusServiceUnavailable)
		default:
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
}

// requireGrant serves a page to callers who have a grant, over TLS if the cluster requires that.
func (n *Node) requireGrant(grant kvdpb.Grant_Kind, page http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status, err := n.checkGrant(r, grant)
		n.auditor.Load().LogPage(r, grant, err)
		if err != nil {
			if status == http.StatusUnauthorized {
				w.Header().Set("WWW-Authenticate", `Basic realm="kvd: any name, and a token as the password"`)
			}
			http.Error(w, err.Error(), status)
			return
		}
		n.identify(w)
		page.ServeHTTP(w, r)
	})
}

// clusterHeader has the node's cluster ID in a response. In a request to the API, it has the one that the client expects.
const clusterHeader = "Kvd-Cluster"

// identify names the node in a response, so that 'kvctl debug zip' notices an address that leads to another node.
// The highest level that the node supports tells clients that it enforces level.Oldest, so they need not check the cluster's.
func (n *Node) identify(w http.ResponseWriter) {
	w.Header().Set("Kvd-Node", n.cfg.Name)
	w.Header().Set("Kvd-Feature-Level", strconv.Itoa(level.Newest))
	if n.dataOpen.Load() {
		w.Header().Set(clusterHeader, n.shardNode.Map().GetClusterId())
	}
}

// checkGrant returns an error and its HTTP status if the caller may not access a page that requires a grant.
func (n *Node) checkGrant(r *http.Request, grant kvdpb.Grant_Kind) (status int, err error) {
	if status, err := n.checkTLS(r); err != nil {
		return status, err
	}
	if r.TLS == nil && n.certificates != nil {
		n.auth.RecordHTTPPlaintext(r)
	}

	caller := n.auth.HTTPCaller(r)
	if caller == nil {
		return http.StatusServiceUnavailable, errOpening
	}
	err = caller.RequireClusterGrant(grant).Err()
	if apiErr := apierr.Find(err); apiErr != nil && apiErr.Proto.Reason == kvdpb.Reason_REASON_UNAUTHENTICATED {
		return http.StatusUnauthorized, err
	}
	return http.StatusForbidden, err
}

// checkTLS returns an error and its HTTP status for a plaintext request to a cluster that requires TLS.
func (n *Node) checkTLS(r *http.Request) (status int, err error) {
	switch {
	case r.TLS != nil || n.certificates == nil:
		return 0, nil
	case !n.dataOpen.Load(): // the TLS policy is not loaded yet
		return http.StatusServiceUnavailable, errOpening
	case !n.acceptsPlaintext():
		return http.StatusBadRequest, errTLSRequired
	}
	return 0, nil
}

// isLoopback reports whether an address is reachable only from this host.
func isLoopback(addr net.Addr) bool {
	tcp, ok := addr.(*net.TCPAddr)
	return ok && tcp.IP.IsLoopback()
}
