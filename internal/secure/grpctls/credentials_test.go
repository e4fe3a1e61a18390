package grpctls_test

import (
	"context"
	"crypto/tls"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/test/harness/poll"
)

func source(t *testing.T, node string, f secure.Files, err error) *secure.Source {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	s, err := secure.Open(secure.Config{Node: node, Read: func() (secure.Files, error) { return f, nil }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// TestCallsWithAndWithoutTLS: a gRPC port accepts clients with and without TLS, identifies them, and rejects others with a
// reason.
func TestCallsWithAndWithoutTLS(t *testing.T) {
	a, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	b, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}

	f, err := a.IssueNode("n1", nil, time.Now())
	n1 := source(t, "n1", f, err)
	f, err = a.IssueUser("alice", time.Now())
	alice := source(t, "", f, err)
	f, err = b.IssueUser("eve", time.Now())
	eve := source(t, "", f, err)
	f.CA = a.TrustedPEM()
	f.Certificate, f.Key = nil, nil
	anonymous := source(t, "", f, err)

	serve := func(plaintext bool) (addr string, callers chan string) {
		callers = make(chan string, 8)
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}

		port := secure.Port{TLS: n1.ConfigFromClients(secure.ProtoHTTP2), AllowsPlaintext: func() bool { return plaintext }}
		s := grpc.NewServer(grpc.Creds(grpctls.ServerCredentials(port)), grpc.UnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				p, _ := peer.FromContext(ctx)
				info := p.AuthInfo.(grpctls.Info)
				callers <- info.AuthType() + " " + info.Peer.String()
				return next(ctx, req)
			}))
		grpc_health_v1.RegisterHealthServer(s, health.NewServer())
		go s.Serve(socket.Listener{Listener: l})
		t.Cleanup(s.Stop)
		return l.Addr().String(), callers
	}

	call := func(addr string, creds credentials.TransportCredentials) error {
		ctx := poll.Context(t)
		c, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(creds),
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
				return socket.Optimize(conn), err
			}))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_, err = grpc_health_v1.NewHealthClient(c).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
		return err
	}

	mixedAddr, callers := serve(true)
	tlsOnlyAddr, _ := serve(false)
	for _, c := range []struct {
		name      string
		configure func(string) *tls.Config
		want      string // identity seen by the port that accepts both
		rejected  string // error of the port that accepts only TLS
	}{
		{"plaintext", nil, "insecure an unnamed client", tlsOnlyAddr + ": the node requires TLS"},
		{"no certificate", anonymous.ConfigToServer, "tls an unnamed client", ""},
		{"a user", alice.ConfigToServer, "tls user alice", ""},
		{"another CA", eve.ConfigToServer, "", "certificate of node n1 was signed by"},
	} {
		t.Run(c.name, func(t *testing.T) {
			creds := grpctls.ClientCredentials(c.configure)
			if err := call(mixedAddr, creds); (err == nil) != (c.want != "") {
				t.Fatal(err)
			}
			if c.want != "" {
				if got := <-callers; got != c.want {
					t.Errorf("the node sees %q, want %q", got, c.want)
				}
			}

			err := call(tlsOnlyAddr, creds)
			if (c.rejected == "" && err != nil) || (c.rejected != "" && (status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), c.rejected))) {
				t.Errorf("the port without plaintext: %v, want %q", err, c.rejected)
			}
		})
	}
}
