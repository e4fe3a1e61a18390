// Package testserver starts kvd for Kubernetes' storage tests, which expect etcd. suite.sh replaces the package of the same
// name in k8s.io/apiserver with this one.
package testserver

import (
	"context"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest"

	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// The environment of the tests, set by suite.sh.
const (
	programVar = "SUITE_KVD"     // path of the kvd program to test
	countedVar = "SUITE_COUNTED" // regular expression for the tests that need revisions without gaps
)

// readyWait is how long a new node may take to start on a busy host.
const readyWait = time.Minute

// NewTestConfig returns a configuration. The tests change it, but kvd does not use it.
func NewTestConfig(testing.TB) *embed.Config { return &embed.Config{} }

// RunEtcd starts a kvd with an empty keyspace and returns a client for it. The kvd is killed when the test ends.
func RunEtcd(t testing.TB, _ *embed.Config) *kubernetes.Client {
	t.Helper()
	addr := start(t)
	cfg := clientv3.Config{
		Endpoints:   []string{"http://" + addr},
		DialTimeout: 10 * time.Second,
		Logger:      zaptest.NewLogger(t, zaptest.Level(zapcore.ErrorLevel)).Named("etcd-client"),
	}
	if counted := os.Getenv(countedVar); counted != "" && regexp.MustCompile(counted).MatchString(t.Name()) {
		cfg.DialOptions = newTranslator(t, cfg).dialOptions()
	}
	client, err := kubernetes.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}

// start starts a kvd, waits until it serves, and returns its address for etcd clients.
func start(t testing.TB) string {
	t.Helper()
	dir, ports := t.TempDir(), freePorts(t, 4)
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()

	cmd := exec.Command(os.Getenv(programVar), "start", "--insecure",
		"--data-dir", filepath.Join(dir, "data"), "--shards", "1", "--election-timeout", "150ms",
		"--listen-client", ports[0], "--listen-peer", ports[1], "--listen-http", ports[2], "--listen-etcd", ports[3])
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		t.Fatalf("start kvd: %v", err)
	}

	ended := make(chan struct{})
	go func() {
		_ = cmd.Wait() // Wait always returns an error, because the process is killed
		close(ended)
	}()
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // it may have exited already
		<-ended
		if text, err := os.ReadFile(log.Name()); t.Failed() && err == nil {
			t.Logf("log of kvd:\n%s", text)
		}
	})

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{"http://" + ports[3]}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	ctx, cancel := context.WithTimeout(context.Background(), readyWait)
	defer cancel()
	for {
		_, err := client.Get(ctx, "ready")
		if err == nil {
			return ports[3]
		}
		select {
		case <-ended:
			t.Fatal("kvd has ended")
		case <-ctx.Done():
			t.Fatalf("kvd is not ready after %v: %v", readyWait, err)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// freePorts returns n loopback addresses with free ports.
func freePorts(t testing.TB, n int) []string {
	t.Helper()
	var addrs []string
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close() // keep the ports in use until all are chosen, so that they differ
		addrs = append(addrs, l.Addr().String())
	}
	return addrs
}
