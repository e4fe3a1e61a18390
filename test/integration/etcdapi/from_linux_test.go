package etcdapi

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestAuditedAddress: the audit log has the client's address, although the node calls kvd's API on its behalf.
func TestAuditedAddress(t *testing.T) {
	loopback.Require(t, "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5")
	g := startSecureNode(t)
	if _, err := g.admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "eve", Create: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := g.admin.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}
	dialFrom := func(host, user string) *Conn {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
		return Dial(t, g.addr, grpc.WithTransportCredentials(credentials.NewTLS(g.tlsConfig(t, user))),
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", addr) }))
	}

	wantError(t, "a put without the right", putAs(t, dialFrom("127.0.0.2", "eve"), ""), codes.PermissionDenied, "etcdserver: permission denied")
	g.awaitAuditLine(t, `"user":"eve"`, `"from":"127.0.0.2"`, `"op":"put"`, `"result":"denied"`)

	if err := putAs(t, dialFrom("127.0.0.3", ""), g.adminToken); err != nil {
		t.Fatal(err)
	}
	g.awaitAuditLine(t, `"user":"root"`, `"from":"127.0.0.3"`, `"op":"put"`, `"result":"ok"`)

	if err := putAs(t, dialFrom("127.0.0.4", ""), ""); err == nil {
		t.Error("a put without credentials succeeded")
	}
	g.awaitAuditLine(t, `"from":"127.0.0.4"`, `"result":"unauthenticated"`)

	_, err := dialFrom("127.0.0.5", "").Auth.Authenticate(t.Context(), &etcdpb.AuthenticateRequest{Name: "root", Password: "wrong"})
	wantError(t, "a wrong password", err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	g.awaitAuditLine(t, `"from":"127.0.0.5"`, `"result":"unauthenticated"`)
}
