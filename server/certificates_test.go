package server_test

import (
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

// writeCertificates writes the certificate of a node or user to a new directory.
func writeCertificates(t *testing.T, f secure.Files, err error) string {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for name, data := range map[string][]byte{secure.CAFile: f.CA, secure.CertificateFile: f.Certificate, secure.KeyFile: f.Key} {
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func newAuthority(t *testing.T) *ca.Authority {
	t.Helper()
	a, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// callClientPort calls a client port.
func callClientPort(t *testing.T, addr string, creds credentials.TransportCredentials) error {
	t.Helper()
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(creds))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, err = kvdpb.NewClusterClient(conn).GetMap(testContext(t), &kvdpb.GetMapRequest{})
	return err
}

// plaintextClusterConfig returns the configuration of a node whose cluster accepts plaintext, because it was created without
// certificates.
func plaintextClusterConfig(t *testing.T) server.Config {
	t.Helper()
	cfg := newCluster(t, 1).config("n1")
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	if err := n.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// TestTLSPorts: with certificates, the client port and the HTTP port accept TLS, and plaintext as long as the cluster does
// not require TLS.
func TestTLSPorts(t *testing.T) {
	a := newAuthority(t)
	files, err := a.IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	cfg := plaintextClusterConfig(t)
	cfg.TLSDir = writeCertificates(t, files, err)
	n := openNode(t, cfg)
	eventually(t, n.Ready)

	files, err = a.IssueUser("alice", time.Now())
	source, err := secure.Open(secure.Config{Read: secure.DirReader(writeCertificates(t, files, err))})
	if err != nil {
		t.Fatal(err)
	}
	defer source.Close()

	if err := callClientPort(t, n.ClientAddr(), grpctls.ClientCredentials(source.ConfigToServer)); err != nil {
		t.Errorf("with TLS: %v", err)
	}
	if err := callClientPort(t, n.ClientAddr(), insecure.NewCredentials()); err != nil {
		t.Errorf("plaintext: %v", err)
	}

	trust := source.ConfigToServer("127.0.0.1")
	trust.NextProtos = nil // HTTP/1.1
	browser := &http.Client{Transport: &http.Transport{TLSClientConfig: trust}}
	defer browser.CloseIdleConnections()
	for _, url := range []string{"https://" + n.HTTPAddr() + "/livez", "http://" + n.HTTPAddr() + "/livez"} {
		resp, err := browser.Get(url)
		if err != nil {
			t.Errorf("%s: %v", url, err)
			continue
		}
		body, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || err != nil || string(body) != "ok\n" || (resp.TLS != nil) != strings.HasPrefix(url, "https") {
			t.Errorf("%s: %s %q, %v", url, resp.Status, body, err)
		}
	}
}

// TestTLSRequired: a cluster that is created with certificates accepts plaintext only from probes.
func TestTLSRequired(t *testing.T) {
	files, err := newAuthority(t).IssueNode("n1", []string{"127.0.0.1"}, time.Now())
	cfg := newCluster(t, 1).config("n1")
	cfg.TLSDir = writeCertificates(t, files, err)
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	if err := callClientPort(t, n.ClientAddr(), grpctls.ClientCredentials(nil)); err == nil || !strings.Contains(err.Error(), "the node requires TLS") {
		t.Errorf("plaintext: %v", err)
	}
	for path, want := range map[string]string{
		"/livez": "ok\n", "/readyz": "ok\n", "/version": "requires TLS", "/metrics": "requires TLS", "/debug/pprof/cmdline": "requires TLS",
	} {
		if got := fetchNodePage(t, n, path); !strings.Contains(got, want) {
			t.Errorf("%s without TLS: %.200q, want %q", path, got, want)
		}
	}
}

// TestBadCertificates: a node does not start with unusable certificates, and its error says what to do.
func TestBadCertificates(t *testing.T) {
	a := newAuthority(t)
	files, err := a.IssueNode("n2", []string{"127.0.0.1"}, time.Now())
	other := writeCertificates(t, files, err)
	half := writeCertificates(t, files, err)
	foreign, err := a.IssueNode("n2", []string{"127.0.0.1"}, time.Now())
	if err := errors.Join(err, os.WriteFile(filepath.Join(half, secure.KeyFile), foreign.Key, 0o600)); err != nil {
		t.Fatal(err)
	}
	short := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(short, []byte("secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		dir, key string
		want     []string
		hosts    []string
	}{
		{other, "", []string{"--certificate-hosts", "--cluster-key-file"}, []string{"db1"}},
		{"", short, []string{"--certificate-hosts", "db1:7400", "without a port"}, []string{"db1:7400"}},
		{"/does/not/exist", "", []string{"--tls-dir", "/does/not/exist does not exist:", "kvctl cert create-node n1 127.0.0.1"}, nil},
		{other, "", []string{"--tls-dir", other, "node n2", "this is node n1", "kvctl cert create-node"}, nil},
		{half, "", []string{"--tls-dir", half, "do not match"}, nil},
		{"", "/does/not/exist", []string{"--cluster-key-file", "/does/not/exist"}, nil},
		{"", short, []string{"--cluster-key-file", short, "6 characters"}, nil},
		{other, short, []string{"--cluster-key-file", "use one or the other"}, nil},
	} {
		cfg := newCluster(t, 1).config("n1")
		cfg.TLSDir = c.dir
		cfg.ClusterKeyFile = c.key
		cfg.CertificateHosts = c.hosts
		n, err := server.Open(t.Context(), cfg)
		if err == nil {
			t.Errorf("%q, %q: the node starts", c.dir, c.key)
			_ = n.Close(t.Context())
			continue
		}

		if !errors.As(err, new(*server.ConfigError)) {
			t.Errorf("%q, %q: %T", c.dir, c.key, err)
		}
		for _, part := range c.want {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%q does not say %q", err, part)
			}
		}
	}
}

// allInterfacesListener is a listener that claims to listen on all interfaces.
type allInterfacesListener struct{ net.Listener }

func (l allInterfacesListener) Addr() net.Addr {
	addr := *l.Listener.Addr().(*net.TCPAddr)
	addr.IP = net.IPv4zero
	return &addr
}

// TestUnusableNewCertificatesWarn: problems with new certificates are shown on /readyz, in the status and in the
// metrics. The node keeps using the old ones.
func TestUnusableNewCertificatesWarn(t *testing.T) {
	a := newAuthority(t)
	sign := func(now time.Time) secure.Files {
		files, err := a.IssueNode("n1", []string{"127.0.0.1"}, now)
		if err != nil {
			t.Fatal(err)
		}
		return files
	}

	now := time.Now()
	valid := sign(now)
	cfg := plaintextClusterConfig(t)
	cfg.TLSDir = writeCertificates(t, valid, nil)
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	ready, metrics := fetchNodePage(t, n, "/readyz"), fetchNodePage(t, n, "/metrics")
	if ready != "ok\n" || !strings.Contains(metrics, "\nkvd_certificate_warning 0\n") ||
		!strings.Contains(metrics, "\nkvd_certificate_expires_seconds 3.1") { // a year
		t.Errorf("/readyz is %q, metrics:\n%s", ready, metrics)
	}

	if err := os.WriteFile(filepath.Join(cfg.TLSDir, secure.KeyFile), sign(now).Key, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := n.Reload(); err == nil || !strings.Contains(err.Error(), "do not match") {
		t.Errorf("reload with a foreign key: %v", err)
	}
	if ready, metrics := fetchNodePage(t, n, "/readyz"), fetchNodePage(t, n, "/metrics"); !strings.HasPrefix(ready,
		"ok\nwarning: rejected the new certificates") ||
		!strings.Contains(metrics, "\nkvd_certificate_warning 1\n") {
		t.Errorf("with a foreign key: /readyz is %q, metrics:\n%s", ready, metrics)
	}

	if err := os.WriteFile(filepath.Join(cfg.TLSDir, secure.KeyFile), valid.Key, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := n.Reload(); err != nil {
		t.Error(err)
	}
	if ready := fetchNodePage(t, n, "/readyz"); ready != "ok\n" {
		t.Errorf("with the old key: /readyz is %q", ready)
	}
}

// fetchNodePage returns a page of a node's HTTP port.
func fetchNodePage(t *testing.T, n *server.Node, path string) string {
	t.Helper()
	resp, err := http.Get("http://" + n.HTTPAddr() + path)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return string(body)
}
