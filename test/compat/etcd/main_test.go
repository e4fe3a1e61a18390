package etcd

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// testTimeout is how long a test waits for an expected event, even on a busy host.
const testTimeout = 3 * time.Minute

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

// start starts three nodes of kvd.
func start(t testing.TB) *cluster.Cluster {
	t.Helper()
	return cluster.Start(t, cluster.Options{Etcd: true})
}

// dial returns a client of etcd's own library, which is closed when the test ends.
func dial(t testing.TB, endpoints ...string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: testTimeout, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// testContext returns a context for the whole test.
func testContext(t testing.TB) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// buildEtcdctl builds etcdctl from its module, and returns the directory with the program.
func buildEtcdctl(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "go", "build", "-o", filepath.Join(dir, "etcdctl"), "go.etcd.io/etcd/etcdctl/v3")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
	return dir
}
