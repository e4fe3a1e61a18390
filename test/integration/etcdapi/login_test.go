package etcdapi

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// putAs puts a key with a token, or without credentials if the token is empty.
func putAs(t *testing.T, c *Conn, token string) error {
	t.Helper()
	ctx := t.Context()
	if token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	_, err := c.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	return err
}

// secureNode is a node with TLS and users.
type secureNode struct {
	*embed.Node
	addr       string // address of the etcd port
	authority  *ca.Authority
	admin      *client.Client
	adminToken string // token of the administrator, root
	auditLog   string
	certDir    string // directory with the node's certificates
}

// startSecureNode starts a node with TLS, the administrator root, and the user alice, who may read and write all
// keyspaces. Access control is still off.
func startSecureNode(t *testing.T) *secureNode {
	t.Helper()
	dir := t.TempDir()
	g := &secureNode{auditLog: filepath.Join(dir, "audit.log"), certDir: filepath.Join(dir, "n1")}
	var err error
	g.authority, err = ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	g.writeCertificate(t)

	socket := filepath.Join(dir, "admin.sock")
	node := startNode(t, Options{ChangeNode: func(c *server.Config) {
		c.TLSDir = g.certDir
		c.AuditLog = g.auditLog
		c.AuditLevel = "write"
		c.AdminSocket = socket
	}})
	g.Node, g.addr = node, node.EtcdAddrs()[0]

	localAdmin := kvdClient(t, client.Config{Endpoints: []string{"unix:" + socket}})
	change := client.UserChange{Name: "root", Create: true, AddRoles: []string{"admin"}, Token: new(client.NewToken)}
	root, err := localAdmin.Admin().UpdateUser(t.Context(), change)
	if err != nil {
		t.Fatal(err)
	}
	g.adminToken = root.Token
	g.admin = kvdClient(t, client.Config{Endpoints: []string{node.ClientAddr()}, TLSDir: filepath.Join(g.certDir, "ca.crt"), Token: g.adminToken})

	_, err = g.admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "app", RawPrefixes: true, Grant: []client.Permission{
		{Kind: "read", Prefix: "{etcd/default"}, {Kind: "write", Prefix: "{etcd/default"},
	}})
	_, err2 := g.admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "alice", Create: true, AddRoles: []string{"app"}})
	if err := errors.Join(err, err2); err != nil {
		t.Fatal(err)
	}
	return g
}

// writeCertificate writes a new certificate for the node.
func (g *secureNode) writeCertificate(t *testing.T) {
	t.Helper()
	files, err := g.authority.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	if err := errors.Join(err, cluster.WriteCertificates(g.certDir, files)); err != nil {
		t.Fatal(err)
	}
}

// dial connects as a client of etcd does: with the CA, and with the certificate of a user if one is given.
func (g *secureNode) dial(t *testing.T, user string) *Conn {
	t.Helper()
	return Dial(t, g.addr, grpc.WithTransportCredentials(credentials.NewTLS(g.tlsConfig(t, user))))
}

func (g *secureNode) tlsConfig(t *testing.T, user string) *tls.Config {
	t.Helper()
	cfg := &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.RootCAs.AddCert(g.authority.SigningCertificate())
	if user != "" {
		files, err := g.authority.IssueUser(user, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		cert, err := tls.X509KeyPair(files.Certificate, files.Key)
		if err != nil {
			t.Fatal(err)
		}
		cfg.Certificates = []tls.Certificate{cert}
	}
	return cfg
}

// TestLogins: users log in with a token as their password, or with a certificate. Callers without either have no
// permissions.
func TestLogins(t *testing.T) {
	t.Parallel()
	g := startSecureNode(t)
	anonymous := g.dial(t, "")
	alice := g.dial(t, "alice")
	mallory := g.dial(t, "mallory")

	login := func(name, password string) (string, error) {
		resp, err := anonymous.Auth.Authenticate(t.Context(), &etcdpb.AuthenticateRequest{Name: name, Password: password})
		return resp.GetToken(), err
	}
	isOn := func() bool {
		resp, err := anonymous.Auth.AuthStatus(t.Context(), &etcdpb.AuthStatusRequest{})
		if err != nil {
			t.Fatal(err)
		}
		return resp.Enabled
	}

	_, err := login("root", g.adminToken)
	wantError(t, "a login while rights are off", err, codes.FailedPrecondition, "etcdserver: authentication is not enabled")
	if isOn() {
		t.Error("AuthStatus reports access control as on, but it is off")
	}
	for _, c := range []*Conn{anonymous, alice, mallory} {
		if err := putAs(t, c, ""); err != nil {
			t.Errorf("a put while authentication is disabled: %v", err)
		}
	}

	if _, err := g.admin.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}
	if !isOn() {
		t.Error("AuthStatus reports access control as off, but it is on")
	}
	token, err := login("root", g.adminToken)
	if err != nil {
		t.Fatal(err)
	}
	if err := putAs(t, anonymous, token); err != nil {
		t.Errorf("a put with a token: %v", err)
	}
	if err := putAs(t, alice, ""); err != nil {
		t.Errorf("a put with a certificate: %v", err)
	}

	_, err = login("alice", g.adminToken)
	wantError(t, "a login with the token of another user", err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	_, err = login("root", g.adminToken+"x")
	wantError(t, "a login with a wrong token", err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	err = anonymous.Invoke(t.Context(), "/etcdserverpb.Auth/UserAdd", &etcdpb.AuthenticateRequest{Name: "bob"}, new(etcdpb.AuthenticateResponse))
	if status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), "kvctl user") {
		t.Errorf("a new user by the etcd API: %v", err)
	}
	wantError(t, "a put without a login", putAs(t, anonymous, ""), codes.InvalidArgument, "etcdserver: user name is empty")
	wantError(t, "a put with a wrong token", putAs(t, anonymous, "x"), codes.Unauthenticated, "etcdserver: invalid auth token")
	wantError(t, "a put of an unknown user", putAs(t, mallory, ""), codes.PermissionDenied, "etcdserver: permission denied")

	watch, err := alice.Watch.Watch(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	err = watch.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{Key: []byte("k")}}})
	if err != nil {
		t.Fatal(err)
	}
	if resp, err := watch.Recv(); err != nil || !resp.Created {
		t.Fatalf("the watch of a user begins with %v, %v", resp, err)
	}

	_, err = g.admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "app", Revoke: []client.Permission{{Kind: "write", Prefix: "{etcd/default"}}})
	if err != nil {
		t.Fatal(err)
	}
	wantError(t, "a put without the right", putAs(t, alice, ""), codes.PermissionDenied, "etcdserver: permission denied")

	if _, err := g.admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "alice", RefuseOldCertificates: true}); err != nil {
		t.Fatal(err)
	}
	if err := putAs(t, anonymous, token); err != nil {
		t.Fatal(err)
	}
	if resp, err := watch.Recv(); err == nil {
		t.Errorf("a watch continues with %v although its certificate is rejected now", resp)
	}
	g.awaitAuditLine(t, `"user":"alice","cred":"node:n1"`, `"op":"put"`, `"result":"denied"`)
}

// awaitAuditLine waits for a line in the audit log that contains all given parts.
func (g *secureNode) awaitAuditLine(t *testing.T, parts ...string) {
	t.Helper()
	for deadline := time.Now().Add(readyWait); ; time.Sleep(10 * time.Millisecond) {
		log, err := os.ReadFile(g.auditLog)
		if err != nil {
			t.Fatal(err)
		}
	lines:
		for line := range strings.Lines(string(log)) {
			for _, part := range parts {
				if !strings.Contains(line, part) {
					continue lines
				}
			}
			return
		}

		if time.Now().After(deadline) {
			t.Fatalf("no line of the audit log has %q:\n%s", parts, log)
		}
	}
}

// TestNewCertificates: the port uses new certificates of the node without a restart. Once TLS is required, it rejects
// other connections.
func TestNewCertificates(t *testing.T) {
	g := startSecureNode(t)
	serial := func() string {
		conn, err := tls.Dial("tcp", g.addr, g.tlsConfig(t, ""))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		return conn.ConnectionState().PeerCertificates[0].SerialNumber.String()
	}

	before := serial()
	g.writeCertificate(t)
	if err := g.Reload(); err != nil {
		t.Fatal(err)
	}
	if serial() == before {
		t.Error("after Reload, the port still uses the old certificate")
	}
	if err := putAs(t, g.dial(t, ""), ""); err != nil {
		t.Errorf("a put after new certificates: %v", err)
	}

	for _, require := range []bool{false, true} {
		if _, err := g.admin.Admin().RequireTLS(t.Context(), require); err != nil {
			t.Fatal(err)
		}
		if err := putAs(t, Dial(t, g.addr), ""); (err != nil) != require {
			t.Errorf("a put without TLS, required: %t: %v", require, err)
		}
	}
}

// TestIdleConnection: a connection that sends nothing does not delay the stop of the node.
func TestIdleConnection(t *testing.T) {
	node := startNode(t, Options{})
	conn, err := net.Dial("tcp", node.EtcdAddrs()[0])
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), readyWait)
	defer cancel()
	if err := node.Close(ctx); err != nil {
		t.Error(err)
	}
}
