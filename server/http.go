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
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// Time limits of the HTTP port. Responses have none, because a profile takes as long as its caller wants.
const (
	httpHeaderTimeout = 5 * time.Second
	httpIdleTimeout   = 2 * time.Minute
)

var errTLSRequired = errors.New("this cluster requires TLS: use https:// with the cluster's ca.crt")

// noGrant is for pages that need neither a right nor TLS, because the probes of Kubernetes have neither. They show details
// only to callers who may view the cluster.
const noGrant = kvdpb.Grant_KIND_UNSPECIFIED

// httpPage is a page of the operators' port.
type httpPage struct {
	pattern       string           // http.ServeMux pattern
	requiredGrant kvdpb.Grant_Kind // the grant that a caller needs
	handler       func(n *Node) http.Handler
}

// httpPages are all pages of the HTTP port.
var httpPages = []httpPage{
	{"GET /livez", noGrant, func(n *Node) http.Handler { return n.healthPage(n.checkLiveness, func() error { return nil }) }},
	{"GET /readyz", noGrant, func(n *Node) http.Handler { return n.healthPage(n.probeReadiness, n.readyWarning) }},
	{"GET /version", kvdpb.Grant_KIND_VIEW, func(n *Node) http.Handler {
		return jsonPage(map[string]string{
			"node": n.cfg.Name, "version": n.cfg.Version,
			"go": runtime.Version(), "os": runtime.GOOS, "arch": runtime.GOARCH,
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
		if s, c := n.readyAPI.Load(), n.auth.HTTPCaller(r); s != nil && c != nil {
			gatherers = append(gatherers, s.AllShardMetricsFor(c))
		}
		promhttp.HandlerFor(gatherers, promhttp.HandlerOpts{EnableOpenMetrics: true}).ServeHTTP(w, r)
	})
}

func jsonPage(texts map[string]string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(texts) // the client may have gone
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
		if p.requiredGrant == kvdpb.Grant_KIND_OPERATE { // otherwise a page of another site could start a profile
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
	return secure.Site{OwnHosts: append(n.cfg.hosts(), n.cfg.CertificateHosts...), AllowedHosts: n.cfg.AllowedHosts, AllowedHostsSetting: "--" + allowedHostsFlag}
}

// healthPage responds with "ok", and a warning on a second line if there is one. If check fails, it responds with status
// 503 and the reason. Callers who may not view the cluster get neither warning nor reason.
func (n *Node) healthPage(check, warning func() error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		_, tlsErr := n.checkTLS(r)
		c := n.auth.HTTPCaller(r)
		// do not count a denial for a probe without a login
		mayView := tlsErr == nil && c != nil && (c.OnlyCountsDenials() || c.HasClusterGrant(kvdpb.Grant_KIND_VIEW))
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
		page.ServeHTTP(w, r)
	})
}

// checkGrant returns an error and its HTTP status if the caller may not access a page that requires a grant.
func (n *Node) checkGrant(r *http.Request, grant kvdpb.Grant_Kind) (status int, err error) {
	if status, err := n.checkTLS(r); err != nil {
		return status, err
	}
	if r.TLS == nil && n.certificates != nil {
		n.auth.RecordHTTPPlaintext(r)
	}

	c := n.auth.HTTPCaller(r)
	if c == nil {
		return http.StatusServiceUnavailable, errOpening
	}
	err = c.RequireClusterGrant(grant).Err()
	if apiErr := apierr.Find(err); apiErr != nil && apiErr.Proto.Reason == kvdpb.Reason_REASON_UNAUTHENTICATED {
		return http.StatusUnauthorized, err
	}
	return http.StatusForbidden, err
}

// checkTLS returns an error for callers without TLS if the cluster requires TLS, and the status for that.
func (n *Node) checkTLS(r *http.Request) (status int, err error) {
	switch {
	case r.TLS != nil || n.certificates == nil:
		return 0, nil
	case !n.dataOpen.Load(): // the data says whether the cluster requires TLS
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
