package process

import (
	"context"
	"crypto/tls"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// newTLSKvctl returns a kvctl for a cluster with TLS.
func newTLSKvctl(t *testing.T, c *cluster.Cluster) *kvctl {
	t.Helper()
	k := newKvctl(t, c.Endpoints()...)
	k.env = append(k.env, "KVCTL_TLS_DIR="+c.TLSDir)
	return k
}

// TestTLS: a cluster with certificates serves over TLS, uses renewed certificates without a restart, and completes all
// writes when a node stops.
func TestTLS(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{TLS: true})
	cl := c.Client()
	if _, err := cl.Put(t.Context(), "k", []byte("v")); err != nil {
		t.Fatal(err)
	}
	k := newTLSKvctl(t, c)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
	if out := k.runUntilOK(t, "check", "health"); !strings.HasPrefix(out, "healthy: 3 nodes") {
		t.Errorf("check health prints %q", out)
	}
	t.Run("Probes", func(t *testing.T) { testHealthPages(t, c) })
	t.Run("OwnDial", func(t *testing.T) { testCustomDial(t, c) })
	t.Run("Require", func(t *testing.T) { testRequireTLS(t, c, k) })
	t.Run("Renewal", func(t *testing.T) { testCertificateRenewal(t, c) })
	t.Run("Stop", func(t *testing.T) { testStopUnderLoad(t, c, cl) })
}

// testHealthPages: health pages are available without TLS, because the probes of Kubernetes have no certificates.
func testHealthPages(t *testing.T, c *cluster.Cluster) {
	for _, path := range []string{"/livez", "/readyz"} {
		if status, body := fetchPageWhenReady(t, c.Node(0).HTTPAddr, path); status != 200 || body != "ok\n" {
			t.Errorf("%s: %d %q", path, status, body)
		}
	}
	// The client port returns a readable error to users of curl.
	if status, body := fetchPage(t, c.Node(0).ClientAddr, "/"); status != 400 || body != "This port requires TLS.\n" {
		t.Errorf("without TLS, the client port returns %d %q", status, body)
	}
	metrics, err := c.Metrics(t.Context(), 0)
	for _, name := range certificateMetrics {
		if err != nil || !strings.Contains(metrics, "\n"+name+" ") {
			t.Errorf("/metrics has no %s: %v", name, err)
		}
	}
}

// testCustomDial: programs can set up TLS in Config.Dial, as they had to before the client supported it.
func testCustomDial(t *testing.T, c *cluster.Cluster) {
	source := openCertificates(t, c)
	cl, err := client.New(client.Config{Endpoints: c.Endpoints(), Dial: func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return nil, err
		}
		host, _, _ := net.SplitHostPort(addr)
		return secure.HandshakeAsClient(ctx, conn, source.ConfigToServer(host))
	}})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	if v, err := cl.Get(t.Context(), "k"); err != nil || string(v.Value) != "v" {
		t.Errorf("got %q, %v", v.Value, err)
	}
}

// testRequireTLS: connections without TLS are possible after "tls allow", and are closed by "tls require".
func testRequireTLS(t *testing.T, c *cluster.Cluster, k *kvctl) {
	health := grpc_health_v1.NewHealthClient(dialGRPC(t, c.Node(0).ClientAddr))
	isServed := func() bool {
		_, err := health.Check(t.Context(), &grpc_health_v1.HealthCheckRequest{}, grpc.WaitForReady(false))
		return err == nil
	}
	if isServed() {
		t.Error("a connection without TLS was accepted")
	}
	k.runOK(t, "tls", "allow")
	eventually(t, isServed)
	k.runOK(t, "tls", "require", "--force")
	if isServed() {
		t.Error("the connection without TLS is still open")
	}
}

// openCertificates returns the certificates of the cluster's client.
func openCertificates(t *testing.T, c *cluster.Cluster) *secure.Source {
	t.Helper()
	source, err := secure.Open(secure.Config{Read: secure.DirReader(c.TLSDir)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(source.Close)
	return source
}

// testCertificateRenewal: a node uses a renewed certificate after SIGHUP.
func testCertificateRenewal(t *testing.T, c *cluster.Cluster) {
	source := openCertificates(t, c)
	serialNumber := func() *big.Int {
		conn, err := (&tls.Dialer{Config: source.ConfigToServer("")}).DialContext(t.Context(), "tcp", c.Node(0).ClientAddr)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		return conn.(*tls.Conn).ConnectionState().PeerCertificates[0].SerialNumber
	}
	before := serialNumber()
	c.RenewCertificate(0)
	c.Signal(0, syscall.SIGHUP)
	eventually(t, func() bool { return serialNumber().Cmp(before) != 0 })
}

// testStopUnderLoad: no write fails when a node stops.
func testStopUnderLoad(t *testing.T, c *cluster.Cluster, cl *client.Client) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	failed := make(chan error, 1)
	go func() {
		defer close(failed)
		for ctx.Err() == nil {
			if _, err := cl.Put(t.Context(), "k", []byte("v")); err != nil {
				failed <- err
				return
			}
		}
	}()

	c.Stop(1)
	c.StartNode(1)
	c.WaitHealthy(cluster.WaitTimeout)
	cancel()
	if err := <-failed; err != nil {
		t.Errorf("a write failed: %v", err)
	}
}

// TestClusterKey: nodes with the same cluster key need no certificates. kvctl creates certificates for clients from the key.
func TestClusterKey(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	key := filepath.Join(dir, "cluster.key")
	local := newKvctl(t)
	local.runOK(t, "cert", "create-key", key)
	local.runOK(t, "cert", "create-client", "alice", "--cluster-key-file", key, "--certs", dir)

	c := cluster.Start(t, cluster.Options{Args: []string{"--cluster-key-file", key}})
	c.TLSDir = filepath.Join(dir, "alice")
	k := newTLSKvctl(t, c)
	k.runOK(t, "put", "k", "v")
	cpuWarning := regexp.MustCompile(`warning: .*waits for a CPU`) // depends on the host
	warns := func(out string) bool { return strings.Contains(cpuWarning.ReplaceAllString(out, ""), "warning") }
	out := k.runUntilOK(t, "check", "health")
	for deadline := time.Now().Add(cluster.WaitTimeout); warns(out) && time.Now().Before(deadline); time.Sleep(time.Second) {
		out = k.runUntilOK(t, "check", "health") // calls may have been slow during the start
	}
	if warns(out) {
		t.Errorf("check health prints %q", out)
	}

	if err := os.Chmod(key, 0o604); err != nil {
		t.Fatal(err)
	}
	if out := k.runUntilOK(t, "check", "health"); !strings.Contains(out, "warning: n1 n2 n3: any local user can read "+key) {
		t.Errorf("check health does not warn that other users can read the key: %q", out)
	}
}
