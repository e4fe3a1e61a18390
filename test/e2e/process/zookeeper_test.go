package process

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// dialZooKeeper opens a session at the first node, over TLS if the cluster has certificates.
func dialZooKeeper(t *testing.T, c *cluster.Cluster) *zk.Conn {
	t.Helper()
	dial := func(network, addr string, _ time.Duration) (net.Conn, error) {
		dialer := &net.Dialer{Timeout: cluster.WaitTimeout} // the library's timeout is only 1 s
		if c.CA == nil {
			return dialer.DialContext(t.Context(), network, addr)
		}
		roots := x509.NewCertPool()
		roots.AddCert(c.CA.SigningCertificate())
		return (&tls.Dialer{NetDialer: dialer, Config: &tls.Config{RootCAs: roots}}).DialContext(t.Context(), network, addr)
	}

	conn, _, err := zk.Connect([]string{c.Node(0).ZooKeeperAddr}, time.Minute, zk.WithLogInfo(false), zk.WithDialer(dial))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)

	eventually(t, func() bool { return conn.State() == zk.StateHasSession })
	return conn
}

func createZnodes(t *testing.T, conn *zk.Conn, paths ...string) {
	t.Helper()
	for _, path := range paths {
		if _, err := conn.Create(path, []byte(path), zk.FlagPersistent, zk.WorldACL(zk.PermAll)); err != nil {
			t.Fatalf("create %s: %v", path, err)
		}
	}
}

// TestZooKeeperSubtreeGrant: a grant on a znode covers the znode and its descendants, and no sibling with a longer name.
// Denied reads, and reads with the permission audit, reach the audit log.
func TestZooKeeperSubtreeGrant(t *testing.T) {
	t.Parallel()
	const tag = "{zookeeper/default}"
	auditLog := filepath.Join(t.TempDir(), "audit.log")
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, ZooKeeper: true, Args: []string{"--audit-log", auditLog}})
	conn, admin := dialZooKeeper(t, c), adminKvctl(t, c)
	createZnodes(t, conn, "/app", "/app-billing")
	admin.runOK(t, "role", "grant", "app", "--subtree", "read,write,audit", tag+"n/app")
	admin.runOK(t, "role", "grant", "app", "read", tag+"s")
	token := strings.TrimSpace(admin.runOK(t, "user", "add", "alice", "--role", "app", "--token"))
	rootToken := strings.TrimSpace(admin.runOK(t, "user", "add", "root", "--role", "admin", "--token"))
	newKvctl(t, c.Endpoints()...).withToken(rootToken).runOK(t, "--ca", filepath.Join(c.TLSDir, "ca.crt"), "auth", "on")
	if err := conn.AddAuth("digest", []byte("alice:"+token)); err != nil {
		t.Fatal(err)
	}

	wantRead := func(path string, want error) {
		t.Helper()
		if _, _, err := conn.Get(path); !errors.Is(err, want) {
			t.Errorf("get %s: got %v, want %v", path, err, want)
		}
	}
	createZnodes(t, conn, "/app/a", "/app/a/b")
	wantRead("/app", nil)
	wantRead("/app/a/b", nil)
	wantRead("/app-billing", zk.ErrNoAuth)
	if _, err := conn.Set("/app-billing", nil, -1); !errors.Is(err, zk.ErrNoAuth) {
		t.Errorf("set /app-billing: got %v, want %v", err, zk.ErrNoAuth)
	}

	for _, line := range []string{`"alice".*"getData".*n/app/a/b".*"ok"`, `"alice".*"getData".*n/app-billing".*"denied"`} {
		var log []byte
		for deadline, want := time.Now().Add(cluster.WaitTimeout), regexp.MustCompile(line); !want.Match(log); time.Sleep(20 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("the audit log has no line %s:\n%s", line, log)
			}
			log, _ = os.ReadFile(auditLog) // the deadline reports a missing file
		}
	}

	admin.runOK(t, "role", "revoke", "app", "--subtree", "read,write,audit", tag+"n/app")
	wantRead("/app", zk.ErrNoAuth)
	wantRead("/app/a/b", zk.ErrNoAuth)

	// The flag is optional.
	admin.runOK(t, "role", "grant", "app", "read", tag+"n/app")
	wantRead("/app", nil)
	wantRead("/app/a/b", nil)
	wantRead("/app-billing", zk.ErrNoAuth)
	admin.runOK(t, "role", "revoke", "app", "read", tag+"n/app")
	wantRead("/app/a/b", zk.ErrNoAuth)
}

// TestZooKeeperAfterRestore: a node that has loaded the empty tree serves the znodes of a backup that is restored afterwards.
func TestZooKeeperAfterRestore(t *testing.T) {
	t.Parallel()
	options, backup := cluster.Options{Nodes: 1, ZooKeeper: true}, filepath.Join(t.TempDir(), "backup")
	source, target := cluster.Start(t, options), cluster.Start(t, options)
	createZnodes(t, dialZooKeeper(t, source), "/app", "/app/a")
	newKvctl(t, source.Endpoints()...).runOK(t, "backup", "create", backup)
	newKvctl(t, target.Endpoints()...).runOK(t, "backup", "restore", backup)
	conn := dialZooKeeper(t, target)
	children, _, err := conn.Children("/app")
	if err != nil {
		t.Fatal(err)
	}
	wantEqual(t, "children", strings.Join(children, " "), "a")
	createZnodes(t, conn, "/app/b")
}
