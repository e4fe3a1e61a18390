package secure_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// caStart is when the CAs of these tests are created.
var caStart = time.Date(2030, 6, 1, 12, 0, 0, 0, time.UTC)

// clock is the wall clock of one host.
type clock struct{ unixSeconds atomic.Int64 }

func newClock(t time.Time) *clock { c := new(clock); c.set(t); return c }

func (c *clock) now() time.Time  { return time.Unix(c.unixSeconds.Load(), 0) }
func (c *clock) set(t time.Time) { c.unixSeconds.Store(t.Unix()) }

func newAuthority(t *testing.T, now time.Time) *ca.Authority {
	t.Helper()
	a, err := ca.New(now)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// sourceOpener returns a function that opens a Source for the result of a method of ca.Authority.
func sourceOpener(t *testing.T, node string, c *clock) func(secure.Files, error) *secure.Source {
	return func(f secure.Files, err error) *secure.Source {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		f.Location = "certs"
		return openSource(t, secure.Config{Node: node, WallClock: c.now, Read: func() (secure.Files, error) { return f, nil }})
	}
}

func openSource(t *testing.T, cfg secure.Config) *secure.Source {
	t.Helper()
	s, err := secure.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// connectResult is the result of a connection between two ends.
type connectResult struct {
	dialerErr, acceptorErr         error           // nil: the end has accepted the other one
	serverIdentity, clientIdentity secure.Identity // as identified by the other end
}

// connectOnce connects two ends over TCP, and sends a byte in each direction.
func connectOnce(t *testing.T, from, to *tls.Config) connectResult {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	ctx := poll.Context(t)

	var m connectResult
	done := make(chan struct{})
	go func() {
		defer close(done)
		conn, err := l.Accept()
		if err == nil {
			conn, err = secure.Port{TLS: to}.Accept(ctx, conn)
		}
		m.acceptorErr = err
		if err != nil {
			return
		}
		defer conn.Close()
		m.clientIdentity, m.acceptorErr = secure.PeerOf(conn), exchangeByte(conn)
	}()

	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	secured, err := secure.HandshakeAsClient(ctx, conn, from)
	m.dialerErr = err
	if err == nil {
		m.serverIdentity, m.dialerErr = secure.PeerOf(secured), exchangeByte(secured)
	}
	<-done
	return m
}

// exchangeByte sends a byte and receives one. It uses io.ReadFull to ignore an io.EOF that comes together with the
// byte, if the other end has already closed the connection.
func exchangeByte(conn net.Conn) error {
	if _, err := conn.Write([]byte{1}); err != nil {
		return err
	}
	_, err := io.ReadFull(conn, make([]byte, 1))
	return err
}

func (m connectResult) requireSuccess(t *testing.T) connectResult {
	t.Helper()
	if m.dialerErr != nil || m.acceptorErr != nil {
		t.Errorf("rejected: %v; %v", m.dialerErr, m.acceptorErr)
	}
	return m
}

// requireError fails the test unless err has the cause, and all texts in its message.
func requireError(t *testing.T, err, cause error, texts ...string) {
	t.Helper()
	if !errors.Is(err, cause) {
		t.Errorf("error is %v, want one of %q", err, cause)
		return
	}
	for _, text := range texts {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%q does not say %q", err, text)
		}
	}
}

// TestPeersOfEachRole: each role accepts the peers that it is for.
func TestPeersOfEachRole(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", []string{"10.0.0.1"}, caStart))
	n2 := sourceOpener(t, "n2", now)(a.IssueNode("n2", nil, caStart))
	alice := sourceOpener(t, "", now)(a.IssueUser("alice", caStart))
	host := sourceOpener(t, "", now)(a.IssueServer([]string{"db1.example.com"}, caStart))
	nobody := sourceOpener(t, "", now)(secure.Files{CA: a.TrustedPEM()}, nil)

	if m := connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).requireSuccess(t); m.clientIdentity.Node != "n1" || m.serverIdentity.Node != "n2" {
		t.Errorf("nodes see %v and %v", m.clientIdentity, m.serverIdentity)
	}
	m := connectOnce(t, alice.ConfigToServer("10.9.9.9"), n1.ConfigFromClients("h2")).requireSuccess(t)
	if m.clientIdentity.User != "alice" || m.serverIdentity.Node != "n1" {
		t.Errorf("client and node see %v and %v: the address does not count", m.serverIdentity, m.clientIdentity)
	}
	if m := connectOnce(t, nobody.ConfigToServer("n1"), n1.ConfigFromClients("h2")).requireSuccess(t); m.clientIdentity.String() != "an unnamed client" {
		t.Errorf("the node identifies an anonymous client as %v", m.clientIdentity)
	}
	if m := connectOnce(t, n2.ConfigToServer("n1"), n1.ConfigFromClients("h2")).requireSuccess(t); m.clientIdentity.Node != "n2" {
		t.Errorf("the client port takes n2 for %v", m.clientIdentity)
	}
	connectOnce(t, alice.ConfigToServer("db1.example.com"), host.ConfigFromClients("h2")).requireSuccess(t)
}

// TestRejections: each invalid combination of certificates is rejected, with an error that names the cause and the next
// step.
func TestRejections(t *testing.T) {
	a := newAuthority(t, caStart)
	other := newAuthority(t, caStart)
	now := newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", nil, caStart))
	n2 := sourceOpener(t, "n2", now)(a.IssueNode("n2", nil, caStart))
	alice := sourceOpener(t, "", now)(a.IssueUser("alice", caStart))
	host := sourceOpener(t, "", now)(a.IssueServer([]string{"db1.example.com"}, caStart))
	anonymous := sourceOpener(t, "", now)(secure.Files{CA: a.TrustedPEM()}, nil)
	foreign := sourceOpener(t, "n2", now)(other.IssueNode("n2", nil, caStart))
	// spy trusts this cluster, but has a certificate from another CA, so only its peer rejects it.
	spy := newSourceTrustingBoth(t, other, a, now)

	for _, c := range []struct {
		name     string
		from, to *tls.Config
		dialer   error // who notices it
		acceptor error
		texts    []string
	}{
		{"another node responds", n1.ConfigToNode("n3"), n2.ConfigFromNodes(), secure.ErrWrongName, nil, []string{"node n2", "node n3", "advertise"}},
		{"another CA's node responds", n1.ConfigToNode("n2"), foreign.ConfigFromNodes(), secure.ErrUnknownCA, nil,
			[]string{"node n2", other.SigningCertificate().Subject.CommonName, a.SigningCertificate().Subject.CommonName, "use the ca.crt", "kvctl cert show"}},
		{"a user poses as a node", n1.ConfigToNode("n2"), alice.ConfigFromNodes(), secure.ErrWrongName, nil, []string{"user alice is not a node"}},
		{"a user comes to the peer port", configPosingAsNode(alice), n1.ConfigFromNodes(), nil, secure.ErrWrongName, []string{"user alice is not a node"}},
		{"a host comes to the peer port", configPosingAsNode(host), n1.ConfigFromNodes(), nil, secure.ErrWrongName, []string{"db1.example.com", "is not a node"}},
		{"another CA's node comes", spy.ConfigToNode("n1"), n1.ConfigFromNodes(), nil, secure.ErrUnknownCA, []string{"node n2"}},
		{"another CA's node comes as a client", spy.ConfigToServer("n1"), n1.ConfigFromClients("h2"), nil, secure.ErrUnknownCA, []string{"node n2"}},
		{"a user poses as a server", alice.ConfigToServer("n1"), alice.ConfigFromClients("h2"),
			secure.ErrWrongName, nil, []string{"user alice responded instead of a node"}},
		{"another host responds", alice.ConfigToServer("db2.example.com"), host.ConfigFromClients("h2"),
			secure.ErrWrongName, nil, []string{"db1.example.com", "db2.example.com"}},
		{"no host is requested", alice.ConfigToServer(""), host.ConfigFromClients("h2"), secure.ErrWrongName, nil, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := connectOnce(t, c.from, c.to)
			if c.dialer != nil {
				requireError(t, m.dialerErr, c.dialer, c.texts...)
				requireError(t, m.acceptorErr, secure.ErrRejected, "kvctl cert show")
				return
			}
			requireError(t, m.acceptorErr, c.acceptor, c.texts...)
			requireError(t, m.dialerErr, secure.ErrRejected, "check its log", "kvctl cert show")
		})
	}

	if m := connectOnce(t, configPosingAsNode(anonymous), n1.ConfigFromNodes()); m.acceptorErr == nil || m.dialerErr == nil {
		t.Errorf("an anonymous client is admitted to the peer port: %v, %v", m.acceptorErr, m.dialerErr)
	}
	m := connectOnce(t, alice.ConfigToServer("n1"), n1.ConfigFromNodes())
	if m.acceptorErr == nil {
		t.Error("a client speaks with the peer port")
	}
	requireError(t, m.dialerErr, secure.ErrRejected, "separate ports for clients and peers")
}

// configPosingAsNode returns the configuration of a client that dials a peer port as if it were a node.
func configPosingAsNode(s *secure.Source) *tls.Config {
	cfg := s.ConfigToServer("n1")
	cfg.NextProtos = s.ConfigToNode("n1").NextProtos
	return cfg
}

// newSourceTrustingBoth returns a Source for n2 with a certificate of one CA, which trusts both.
func newSourceTrustingBoth(t *testing.T, issuer, alsoTrusted *ca.Authority, now *clock) *secure.Source {
	f, err := issuer.IssueNode("n2", nil, caStart)
	f.CA = append(f.CA, alsoTrusted.TrustedPEM()...)
	return sourceOpener(t, "n2", now)(f, err)
}

// TestOldTLS: client ports accept TLS 1.2, but nodes and kvd's own clients never use it.
func TestOldTLS(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", nil, caStart))
	n2 := sourceOpener(t, "n2", now)(a.IssueNode("n2", nil, caStart))
	old := func(cfg *tls.Config) *tls.Config {
		cfg.MinVersion, cfg.MaxVersion = tls.VersionTLS12, tls.VersionTLS12
		return cfg
	}
	if m := connectOnce(t, old(n1.ConfigToServer("n2")), n2.ConfigFromClients("h2")).requireSuccess(t); m.clientIdentity.Node != "n1" {
		t.Errorf("the client is %v", m.clientIdentity)
	}
	if m := connectOnce(t, old(n1.ConfigToNode("n2")), n2.ConfigFromNodes()); m.acceptorErr == nil {
		t.Error("a node is served over TLS 1.2")
	}
	if m := connectOnce(t, n1.ConfigToServer("n2"), old(n2.ConfigFromClients("h2"))); m.dialerErr == nil {
		t.Error("a client of kvd speaks TLS 1.2")
	}
}

// TestClockOutsideCertificateValidity: a clock that is behind does not matter. If it is after the end of a certificate,
// the connection fails with an error that contains both times.
func TestClockOutsideCertificateValidity(t *testing.T) {
	a := newAuthority(t, caStart)
	accurate := newClock(caStart)
	skewed := newClock(caStart)
	n1 := sourceOpener(t, "n1", skewed)(a.IssueNode("n1", nil, caStart))
	n2 := sourceOpener(t, "n2", accurate)(a.IssueNode("n2", nil, caStart))
	alice := sourceOpener(t, "", accurate)(a.IssueUser("alice", caStart))
	guest := sourceOpener(t, "", skewed)(secure.Files{CA: a.TrustedPEM()}, nil)

	skewed.set(time.Unix(0, 0))
	connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).requireSuccess(t)
	connectOnce(t, n2.ConfigToNode("n1"), n1.ConfigFromNodes()).requireSuccess(t)
	connectOnce(t, guest.ConfigToServer("n2"), n2.ConfigFromClients("h2")).requireSuccess(t)
	connectOnce(t, alice.ConfigToServer("n1"), n1.ConfigFromClients("h2")).requireSuccess(t)
	if err := n1.Warning(); err != nil {
		t.Error(err)
	}

	skewed.set(caStart.Add(2 * ca.LeafLifetime))
	requireError(t, connectOnce(t, guest.ConfigToServer("n2"), n2.ConfigFromClients("h2")).dialerErr,
		secure.ErrExpired, "node n2", "expired on 2031-06-01", "fix the clock", "kvctl cert renew")
	requireError(t, connectOnce(t, n2.ConfigToNode("n1"), n1.ConfigFromNodes()).acceptorErr, secure.ErrExpired, "node n2")
	skewed.set(caStart)
	connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).requireSuccess(t)
}

// TestOwnExpired: an end whose own certificate has expired reports that itself, and warns in advance.
func TestOwnExpired(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	n1 := sourceOpener(t, "n1", now)(a.IssueNode("n1", nil, caStart))
	n2 := sourceOpener(t, "n2", now)(a.IssueNode("n2", nil, caStart.Add(100*24*time.Hour))) // ends later
	if err := n1.Warning(); err != nil {
		t.Error(err)
	}
	now.set(n1.Expires().Add(-29 * 24 * time.Hour))
	if err := n1.Warning(); err == nil || !strings.Contains(err.Error(), "expires on 2031-06-01") {
		t.Errorf("a month before the end: %v", err)
	}
	connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).requireSuccess(t)
	now.set(n1.Expires().Add(time.Minute))
	requireError(t, n1.Warning(), secure.ErrExpired, "certs", "kvctl cert renew", "ca.key")
	requireError(t, connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).dialerErr, secure.ErrExpired, "the certificate in certs expired")
	requireError(t, connectOnce(t, n2.ConfigToNode("n1"), n1.ConfigFromNodes()).dialerErr, secure.ErrExpired, "the certificate of node n1 expired")
}

// writeFiles writes certificates to a directory. If names are given, it writes only those files.
func writeFiles(t *testing.T, dir string, f secure.Files, names ...string) {
	t.Helper()
	for name, data := range map[string][]byte{secure.CAFile: f.CA, secure.CertificateFile: f.Certificate, secure.KeyFile: f.Key} {
		if len(names) > 0 && !strings.Contains(strings.Join(names, " "), name) {
			continue
		}
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func requireFiles(t *testing.T) func(secure.Files, error) secure.Files {
	return func(f secure.Files, err error) secure.Files {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return f
	}
}

// TestHalfWrittenFolder: while the files do not belong together, the old certificates remain in use.
func TestHalfWrittenFolder(t *testing.T) {
	a, now := newAuthority(t, caStart), newClock(caStart)
	old, next := requireFiles(t)(a.IssueNode("n1", nil, caStart)), requireFiles(t)(a.IssueNode("n1", nil, caStart.Add(time.Hour)))
	foreign := requireFiles(t)(newAuthority(t, caStart).IssueNode("n1", nil, caStart))
	n2 := sourceOpener(t, "n2", now)(a.IssueNode("n2", nil, caStart))

	for _, c := range []struct {
		name  string
		spoil func(dir string)
		text  string
	}{
		{"key of another certificate", func(dir string) { writeFiles(t, dir, next, secure.KeyFile) }, "do not match"},
		{"certificate of another key", func(dir string) { writeFiles(t, dir, next, secure.CertificateFile) }, "do not match"},
		{"empty key", func(dir string) { writeFiles(t, dir, secure.Files{}, secure.KeyFile) }, "tls.key is missing or empty"},
		{"no certificate", func(dir string) { os.Remove(filepath.Join(dir, secure.CertificateFile)) }, "tls.crt is missing or empty"},
		{"neither", func(dir string) {
			os.Remove(filepath.Join(dir, secure.CertificateFile))
			os.Remove(filepath.Join(dir, secure.KeyFile))
		}, "are missing"},
		{"no CA", func(dir string) { os.Remove(filepath.Join(dir, secure.CAFile)) }, "ca.crt"},
		{"half a CA", func(dir string) { writeFiles(t, dir, secure.Files{CA: old.CA[:100]}, secure.CAFile) }, "ca.crt: cannot parse certificate 1 of 1"},
		{"a key as the CA", func(dir string) { writeFiles(t, dir, secure.Files{CA: old.Key}, secure.CAFile) }, "PRIVATE KEY"},
		{"another CA", func(dir string) { writeFiles(t, dir, foreign, secure.CAFile) }, "cannot verify"},
		{"another node", func(dir string) { writeFiles(t, dir, requireFiles(t)(a.IssueNode("n9", nil, caStart))) }, "this is node n1"},
		{"a user", func(dir string) { writeFiles(t, dir, requireFiles(t)(a.IssueUser("n1", caStart))) }, "user n1"},
		{"another CA with its certificate", func(dir string) { writeFiles(t, dir, foreign) }, "first make all nodes trust"},
		{"expired", func(dir string) {
			writeFiles(t, dir, requireFiles(t)(newAuthority(t, caStart.Add(-2*ca.LeafLifetime)).IssueNode("n1", nil, caStart.Add(-2*ca.LeafLifetime))))
		}, "expired on"},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			writeFiles(t, dir, old)
			n1 := openSource(t, secure.Config{Read: secure.DirReader(dir), Node: "n1", WallClock: now.now})

			c.spoil(dir)
			if err := n1.Reload(); err == nil || !strings.Contains(err.Error(), c.text) || !strings.Contains(err.Error(), dir) {
				t.Errorf("reload: %v, want %q and the folder", err, c.text)
			}
			if err := n1.Warning(); err == nil || !strings.Contains(err.Error(), "kept the old ones") {
				t.Errorf("warning: %v", err)
			}
			connectOnce(t, n1.ConfigToNode("n2"), n2.ConfigFromNodes()).requireSuccess(t)

			writeFiles(t, dir, next)
			if err := errors.Join(n1.Reload(), n1.Warning()); err != nil {
				t.Errorf("once it is whole: %v", err)
			}
			if want := caStart.Add(time.Hour + ca.LeafLifetime); !n1.Expires().Equal(want) {
				t.Errorf("the certificate ends %v, want %v", n1.Expires(), want)
			}
		})
	}

	dir := t.TempDir()
	writeFiles(t, dir, old, secure.CAFile, secure.CertificateFile)
	if _, err := secure.Open(secure.Config{Read: secure.DirReader(dir), Node: "n1", WallClock: now.now}); err == nil {
		t.Error("a node starts without a key")
	}
}

// TestChangeOfCA: during the three steps of replacing the CA, all nodes can connect to each other, in whatever order they
// reload their certificates.
func TestChangeOfCA(t *testing.T) {
	now := newClock(caStart)
	before := newAuthority(t, caStart)
	after := newAuthority(t, caStart)
	bothCAs := append(append([]byte{}, before.TrustedPEM()...), after.TrustedPEM()...)
	names := []string{"n1", "n2"}
	dirs := []string{t.TempDir(), t.TempDir()}
	nodes := make([]*secure.Source, 2)
	for i, name := range names {
		writeFiles(t, dirs[i], requireFiles(t)(before.IssueNode(name, nil, caStart)))
		nodes[i] = openSource(t, secure.Config{Read: secure.DirReader(dirs[i]), Node: name, WallClock: now.now})
	}

	for _, step := range []struct {
		trusted []byte
		signs   *ca.Authority
	}{{bothCAs, before}, {bothCAs, after}, {after.TrustedPEM(), after}} {
		for i, name := range names {
			f := requireFiles(t)(step.signs.IssueNode(name, nil, caStart))
			f.CA = step.trusted
			writeFiles(t, dirs[i], f)
			if err := nodes[i].Reload(); err != nil {
				t.Fatal(err)
			}
			connectOnce(t, nodes[0].ConfigToNode("n2"), nodes[1].ConfigFromNodes()).requireSuccess(t)
			connectOnce(t, nodes[1].ConfigToNode("n1"), nodes[0].ConfigFromNodes()).requireSuccess(t)
		}
	}

	left := sourceOpener(t, "n3", now)(before.IssueNode("n3", nil, caStart))
	requireError(t, connectOnce(t, nodes[0].ConfigToNode("n3"), left.ConfigFromNodes()).dialerErr, secure.ErrUnknownCA)
}

// TestStolenCertificate: when a CA is no longer trusted, existing connections with its certificates end, at either end.
// Connections with the new CA remain open.
func TestStolenCertificate(t *testing.T) {
	now := newClock(caStart)
	before := newAuthority(t, caStart)
	after := newAuthority(t, caStart)
	bothCAs := append(append([]byte{}, before.TrustedPEM()...), after.TrustedPEM()...)
	dir := t.TempDir()
	writeFiles(t, dir, requireFiles(t)(before.IssueNode("n1", nil, caStart)))
	n1 := openSource(t, secure.Config{Read: secure.DirReader(dir), Node: "n1", WallClock: now.now})

	as := func(a *ca.Authority) *secure.Source {
		f := requireFiles(t)(a.IssueNode("n2", nil, caStart))
		f.CA = bothCAs
		return sourceOpener(t, "n2", now)(f, nil)
	}
	old, renewed := as(before), as(after)
	trust := func(trusted []byte, signs *ca.Authority) {
		t.Helper()
		f := requireFiles(t)(signs.IssueNode("n1", nil, caStart))
		f.CA = trusted
		writeFiles(t, dir, f)
		if err := n1.Reload(); err != nil {
			t.Fatal(err)
		}
	}

	trust(bothCAs, before)
	came, cameAgain := newConnPair(t, old.ConfigToNode("n1"), n1.ConfigFromNodes()), newConnPair(t, renewed.ConfigToNode("n1"), n1.ConfigFromNodes())
	dialed := newConnPair(t, n1.ConfigToNode("n2"), old.ConfigFromNodes())
	trust(bothCAs, after)
	for _, p := range []connPair{came, cameAgain, dialed} {
		if err := p.sendByte(); err != nil {
			t.Errorf("while both CAs are trusted: %v", err)
		}
	}

	trust(after.TrustedPEM(), after)
	for _, p := range []connPair{came, {dialed.acceptor, dialed.dialer}} {
		if err := p.sendByte(); err == nil || !strings.Contains(err.Error(), "no longer trusted") {
			t.Errorf("by the old CA: %v, want that the connection ends", err)
		} else if secure.IsPermanent(err) {
			t.Error("the other end has no chance to come with a new certificate")
		}
	}
	if err := cameAgain.sendByte(); err != nil {
		t.Errorf("by the new CA: %v", err)
	}
}

// connPair has both ends of a connection.
type connPair struct{ dialer, acceptor net.Conn }

// newConnPair connects two ends until the test ends.
func newConnPair(t *testing.T, from, to *tls.Config) connPair {
	t.Helper()
	near, far := net.Pipe()
	var p connPair
	accepted := make(chan error, 1)
	go func() {
		var err error
		p.acceptor, err = secure.Port{TLS: to}.Accept(t.Context(), far)
		accepted <- err
	}()
	dialer, err := secure.HandshakeAsClient(t.Context(), near, from)
	if err := errors.Join(err, <-accepted); err != nil {
		t.Fatal(err)
	}
	p.dialer = dialer
	t.Cleanup(func() { near.Close(); far.Close() })
	return p
}

// sendByte sends a byte to the acceptor, and returns its error.
func (p connPair) sendByte() error {
	go p.dialer.Write([]byte{1})
	_, err := io.ReadFull(p.acceptor, make([]byte, 1))
	return err
}
