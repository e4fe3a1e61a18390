package etcd

import (
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/drain"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
)

// Timeouts for HTTP connections.
const (
	httpHeaderTimeout = 10 * time.Second
	httpIdleTimeout   = 2 * time.Minute
)

// newHTTP returns the HTTP/1.1 server.
func (s *Server) newHTTP() *http.Server {
	mux := http.NewServeMux()
	mux.HandleFunc("/v3/", s.serveJSON)
	mux.HandleFunc("/v3beta/", s.serveJSON) // the path before etcd 3.4
	mux.HandleFunc("GET /version", serveVersion)
	mux.HandleFunc("GET /health", s.serveHealth)
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "ok\n")
	})
	mux.HandleFunc("GET /readyz", s.serveReady)

	handler := secure.Site{}.BlockCrossOrigin(mux)
	if s.node != nil {
		handler = s.node.EtcdHTTP(s.keyspace.Name, mux)
	}

	return &http.Server{
		Handler: drain.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			endRequest := s.httpRequests.Begin()
			defer endRequest()
			handler.ServeHTTP(w, r)
		})),
		// Provide the caller's address and certificate in the same way as gRPC.
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return peer.NewContext(ctx, &peer.Peer{
				Addr:      conn.RemoteAddr(),
				LocalAddr: conn.LocalAddr(),
				AuthInfo:  grpctls.InfoOf(conn),
			})
		},
		ReadHeaderTimeout: httpHeaderTimeout,
		IdleTimeout:       httpIdleTimeout,
		ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
	}
}

// serveVersion responds with the version of etcd whose API kvd implements.
func serveVersion(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	writeJSON(w, http.StatusOK, struct {
		Server  string `json:"etcdserver"`
		Cluster string `json:"etcdcluster"`
		Storage string `json:"storage"`
	}{Version, storageVersion, storageVersion})
}

// healthy reports whether the node is ready, as gRPC's health service does.
func (s *Server) healthy(ctx context.Context) bool {
	s.setHealth()
	resp, err := s.health.Check(ctx, new(grpc_health_v1.HealthCheckRequest))
	return err == nil && resp.Status == grpc_health_v1.HealthCheckResponse_SERVING
}

// notReadyText is the reason for unauthenticated callers. The node's own readiness page shows more to callers that may view
// the cluster.
const notReadyText = "some shards of the node are not ready"

// serveHealth handles health checks. With ?serializable=true they only check that the process is alive.
func (s *Server) serveHealth(w http.ResponseWriter, r *http.Request) {
	health := struct {
		Health string `json:"health"`
		Reason string `json:"reason"`
	}{Health: "true"}
	code := http.StatusOK

	livenessOnly := r.URL.Query().Get("serializable") == "true"
	if !livenessOnly && !s.healthy(r.Context()) {
		health.Health = "false"
		health.Reason = notReadyText
		code = http.StatusServiceUnavailable
	}
	writeJSON(w, code, health)
}

func (s *Server) serveReady(w http.ResponseWriter, r *http.Request) {
	if !s.healthy(r.Context()) {
		http.Error(w, notReadyText, http.StatusServiceUnavailable)
		return
	}
	_, _ = io.WriteString(w, "ok\n") // the client may have disconnected
}

func writeJSON(w http.ResponseWriter, status int, v any) {
	data, _ := json.Marshal(v) // cannot fail: v contains only strings
	w.WriteHeader(status)
	_, _ = w.Write(data) // the client may have disconnected
}
