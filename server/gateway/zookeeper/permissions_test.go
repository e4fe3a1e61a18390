package zookeeper

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// administrator changes users and permissions through the node's socket.
type administrator struct {
	*client.Client
	t *testing.T
}

func (a administrator) newToken(user string, create bool, roles ...string) string {
	a.t.Helper()
	made, err := a.Admin().UpdateUser(a.t.Context(), client.UserChange{Name: user, Create: create, AddRoles: roles, Token: new(client.NewToken)})
	if err != nil {
		a.t.Fatal(err)
	}
	return made.Token
}

func (a administrator) changeRole(c client.RoleChange) {
	a.t.Helper()
	if _, err := a.Admin().UpdateRole(a.t.Context(), c); err != nil {
		a.t.Fatal(err)
	}
}

// login sends a name and a password.
func (c *testClient) login(user, password string) (code int32) {
	c.t.Helper()
	code, _ = c.call(opAuth, func(e *encoder) { e.int32(0); e.string("digest"); e.buffer([]byte(user + ":" + password)) })
	return code
}

// TestPermissions: while authentication is enabled, clients need credentials, and no client reads, writes or receives an
// event without permission. Existing sessions continue.
func TestPermissions(t *testing.T) {
	dir := t.TempDir()
	authority, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	files, err := authority.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if err := cluster.WriteCertificates(dir, files); err != nil {
		t.Fatal(err)
	}

	g := startGateways(t, dir, nil)
	socket, err := client.New(client.Config{Endpoints: []string{"unix:" + g.dir + "/admin.sock"}})
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	admin := administrator{socket, t}

	earlier := g.dial(1, nil)
	earlier.mustExecute(newCreateWrite("/earlier", "", 0))

	const tree = "{zookeeper/default}"
	permissions := []client.Permission{{Kind: "read", Prefix: tree + "n/app"}, {Kind: "write", Prefix: tree + "n/app"}}
	admin.changeRole(client.RoleChange{Name: "app", Grant: append(permissions, client.Permission{Kind: "read", Prefix: tree + "s"})})
	appToken, rootToken := admin.newToken("app", true, "app"), admin.newToken("root", true, "admin")
	byRoot, err := client.New(client.Config{Endpoints: g.node.ClientAddrs(), Token: rootToken, TLSDir: dir + "/ca.crt"})
	if err != nil {
		t.Fatal(err)
	}
	defer byRoot.Close()
	if _, err := byRoot.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	noAuth := fmt.Sprint(codeNoAuth)
	if got := earlier.get("/earlier"); got != noAuth {
		t.Errorf("without credentials: %q", got)
	}

	// A large request is denied without being decoded, so it does not matter that it is malformed.
	large := strings.Repeat("x", 2*maxUnauthenticatedBytes)
	if code, _ := earlier.call(opMulti, func(e *encoder) { e.multiHeader(opMulti, false, 0); e.string(large) }); code != codeNoAuth {
		t.Errorf("a large request without credentials: got code %d, want %d", code, codeNoAuth)
	}
	earlier = g.dial(1, earlier)
	if code, _ := earlier.execute(newSetWrite("/earlier", "")); earlier.timeout == 0 || code != codeNoAuth {
		t.Errorf("a session from before authentication was enabled: timeout %d, code %d", earlier.timeout, code)
	}

	roots := x509.NewCertPool()
	roots.AddCert(authority.SigningCertificate())
	root := g.dialTLS(&tls.Config{RootCAs: roots})
	if code := root.login("root", rootToken); code != 0 {
		t.Fatalf("login: %d", code)
	}
	root.mustExecute(newSetWrite("/earlier", large))
	root.mustExecute(newCreateWrite("/app", "", 0))
	root.mustExecute(newCreateWrite("/private", "", 0))

	app := g.dial(1, nil)
	if code := app.login("app", appToken); code != 0 {
		t.Fatalf("login: %d", code)
	}
	checkOrderNeedsNoGrant(app, "/app")
	ownerOnly := newCreateWrite("/app/own", "1", 0)
	ownerOnly.acl = []aclEntry{{31, "auth", ""}}
	app.mustExecute(ownerOnly)
	app.mustExecute(newCreateWrite("/app/ephemeral", "", modeEphemeral))

	for _, w := range []*writeRequest{newCreateWrite("/b", "", 0), newCreateWrite("/private/a", "", 0), newSetWrite("/private", ""), newDeleteWrite("/private")} {
		if code, _ := app.execute(w); code != codeNoAuth {
			t.Errorf("operation %d on %s without permission: %d", w.op, w.path, code)
		}
	}
	if code, _ := app.call(opExists, encodePath("/private", true)); code != codeNoAuth || app.get("/private") != noAuth {
		t.Errorf("exists without permission: %d", code)
	}
	code, d := app.call(opMultiRead, encodeMultiRead(opGetData, "/private", "/app/own"))
	_, end := d.multiHeader()
	deniedCode := d.int32()
	if op, _ := d.multiHeader(); code != 0 || end || deniedCode != codeNoAuth || op != opGetData || string(d.buffer()) != "1" {
		t.Errorf("read a znode without permission and one with it: %d, %d, operation %d", code, deniedCode, op)
	}

	// The cluster adds a condition to the writes of those who may only create keys. Other clients go on.
	admin.changeRole(client.RoleChange{Name: "creator", Grant: []client.Permission{{Kind: "read", Prefix: tree}, {Kind: "create", Prefix: tree + "n/app"}}})
	creator, creatorToken := g.dial(1, nil), admin.newToken("creator", true, "creator")
	if code := creator.login("creator", creatorToken); code != 0 {
		t.Fatalf("login: %d", code)
	}
	root.mustExecute(newCreateWrite("/app/empty", "", 0))
	creator.mustExecute(newCreateWrite("/app/empty/first", "", 0))
	for _, w := range []*writeRequest{newSetWrite("/app", ""), newCreateWrite("/app/second", "", 0)} {
		if code, _ := creator.execute(w); code != codeNoAuth {
			t.Errorf("operation %d on %s with the right to create: %d", w.op, w.path, code)
		}
	}

	if got := root.get("/app/own"); got != noAuth {
		t.Errorf("the right of the cluster overrides the ACL: %q", got)
	}
	if code, _ := root.call(opCountDescendants, func(e *encoder) { e.string("/app/own") }); code != codeNoAuth {
		t.Errorf("count the znodes below one whose ACL forbids to read it: %d", code)
	}

	// ACLs are for the user, whatever token it has.
	withNewToken := g.dial(1, nil)
	withNewToken.login("app", admin.newToken("app", false))
	if got := withNewToken.get("/app/own"); got != "1" {
		t.Errorf("with a new token: %q", got)
	}

	// A client certificate authenticates the same user.
	issued, err := authority.IssueUser("app", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	pair, err := tls.X509KeyPair(issued.Certificate, issued.Key)
	if err != nil {
		t.Fatal(err)
	}
	certified := g.dialTLS(&tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}})
	if code, _ := certified.execute(newSetWrite("/app/own", "1")); code != 0 || certified.get("/app/own") != "1" || certified.get("/private") != noAuth {
		t.Errorf("with a certificate: a write %d, a read %q, without permission %q", code, certified.get("/app/own"), certified.get("/private"))
	}
	g.checkRejectedRenewsNothing(authority, roots, certified)

	// Once its user is deleted, a certificate matches no ACL, even if the name is reused and the connection also has a token.
	admin.newToken("leaver", true, "app")
	issued, err = authority.IssueUser("leaver", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	pair, err = tls.X509KeyPair(issued.Certificate, issued.Key)
	if err != nil {
		t.Fatal(err)
	}
	leaverTLS := &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}}
	leaver, withToken := g.dialTLS(leaverTLS), g.dialTLS(leaverTLS)
	ownerOnly = newCreateWrite("/app/leaver", "secret", 0)
	ownerOnly.acl = []aclEntry{{31, "auth", ""}}
	leaver.mustExecute(ownerOnly)
	withToken.login("app", appToken)
	if got := withToken.get("/app/leaver"); got != "secret" {
		t.Errorf("with a certificate and a token: got %q, want the data", got)
	}
	if _, err := admin.Admin().DeleteUser(t.Context(), "leaver"); err != nil {
		t.Fatal(err)
	}
	admin.newToken("leaver", true, "app")
	for _, c := range []*testClient{leaver, withToken} {
		if got := c.get("/app/leaver"); got == "secret" {
			t.Errorf("the certificate of a deleted user reads %q", got)
		}
	}

	// A user who loses the permission receives no more events, even for existing watches.
	app.call(opExists, encodePath("/app/new", true))
	app.call(opExists, encodePath("/app/still", true))
	admin.changeRole(client.RoleChange{Name: "app", Revoke: permissions[:1], Grant: []client.Permission{{Kind: "read", Prefix: tree + "n/app/still"}}})
	root.mustExecute(newCreateWrite("/app/new", "", 0))
	root.mustExecute(newCreateWrite("/app/still", "", 0))
	app.awaitEvents("1 /app/still")
	if got := app.takeEvents(); len(got) != 1 {
		t.Errorf("events after the right was removed: %q", got)
	}
	_, d = app.call(opGetEphemerals, func(e *encoder) { e.string("/") })
	if got := decodeList(&d, d.string); len(got) != 0 {
		t.Errorf("ephemeral znodes after the right was removed: %q", got)
	}

	if got := g.sendCommand("mntr"); !strings.Contains(got, "zk_znode_count\t0\n") || !strings.Contains(got, "zk_watch_count\t0\n") {
		t.Errorf("mntr without permission: %q", got)
	}
	for _, want := range []string{"Zxid: 0x0\n", "Received: 0\n"} {
		if got := g.sendCommand("srvr"); !strings.Contains(got, want) {
			t.Errorf("srvr without the permission: %q, want %q", got, want)
		}
	}
	if code, _ := app.call(opCloseSession, nil); code != 0 {
		t.Errorf("close the session: %d", code)
	}

	// While the cluster is read-only, clients can still connect and read. The end of a session deletes nothing.
	root.mustExecute(newCreateWrite("/app/ephemeral2", "", modeEphemeral))
	if _, err := byRoot.Admin().SetReadOnly(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	if got := g.sendCommand("isro"); got != "ro" {
		t.Errorf("isro in a read-only cluster: got %q, want ro", got)
	}
	if code, _ := root.call(opCloseSession, nil); code != 0 {
		t.Errorf("close a session in a read-only cluster: %d", code)
	}
	creator = g.dial(1, creator)
	reader := g.dial(1, nil)
	for _, c := range []*testClient{creator, reader} {
		if code := c.login("creator", creatorToken); code != 0 || c.timeout == 0 || c.get("/app/ephemeral2") != "" {
			t.Errorf("in a read-only cluster: login %d, timeout %d", code, c.timeout)
		}
		if code, _ := c.execute(newCreateWrite("/app/late", "", 0)); code != codeNoAuth {
			t.Errorf("a write in a read-only cluster: %d", code)
		}
	}

	for user, password := range map[string]string{"app": "guess", "root": appToken, "": ""} {
		c := g.dial(1, nil)
		if code := c.login(user, password); code != codeAuthFailed {
			t.Errorf("login as %q with the password %q: %d", user, password, code)
		}
		if code, _ := c.call(opPing, nil); code != codeConnClosed {
			t.Errorf("after a failed login: %d", code)
		}
	}
}
