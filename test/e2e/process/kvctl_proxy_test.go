package process

import (
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// TestIgnoreProxy: kvctl connects to nodes directly, even if the environment has an HTTP proxy.
func TestIgnoreProxy(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(s, health.NewServer())
	go s.Serve(l)
	defer s.Stop()
	_, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	k := newKvctl(t, "0.0.0.0:"+port) // Go never uses a proxy for 127.0.0.1
	k.env = append(k.env, "HTTPS_PROXY=http://127.0.0.1:1", "NO_PROXY=")
	wantEqual(t, "check ready", k.runOK(t, "check", "ready"), "ready\n")
}
