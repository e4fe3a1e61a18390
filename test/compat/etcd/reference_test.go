//go:build reference

package etcd

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// These tests also run a real etcd. The environment variable ETCD has the path of its binary. With RECORD=yes, they write
// the files in testdata. Otherwise they check that etcd still gives the same responses.

// startEtcd starts three nodes of etcd, and returns their addresses for clients.
func startEtcd(t *testing.T) []string {
	t.Helper()
	const nodes = 3
	addrs := freeAddrs(t, 2*nodes)
	var initial []string
	for i := range nodes {
		initial = append(initial, fmt.Sprintf("n%d=http://%s", i+1, addrs[nodes+i]))
	}

	dir := t.TempDir()
	for i := range nodes {
		name := fmt.Sprintf("n%d", i+1)
		client := "http://" + addrs[i]
		peer := "http://" + addrs[nodes+i]
		cmd := exec.CommandContext(context.WithoutCancel(t.Context()), os.Getenv("ETCD"), "--name", name,
			"--data-dir", filepath.Join(dir, name), "--log-level", "error", "--initial-cluster", strings.Join(initial, ","),
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer)
		cmd.Stderr = os.Stderr
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // ends the node if the test process is killed

		if err := cmd.Start(); err != nil {
			t.Fatalf("start etcd (ETCD must have the path of its program): %v", err)
		}
		t.Cleanup(func() {
			if err := cmd.Process.Kill(); err != nil {
				t.Error(err)
			}
			_ = cmd.Wait() // the error only says that the process was killed
		})
	}
	return addrs[:nodes]
}

// freeAddrs returns n free loopback addresses.
func freeAddrs(t *testing.T, n int) []string {
	t.Helper()
	var addrs []string
	for range n {
		l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close() // only at the end, so that all addresses are different
		addrs = append(addrs, l.Addr().String())
	}
	return addrs
}

// recordOrCompare writes a file in testdata, or compares the responses with it.
func recordOrCompare(t *testing.T, name, responses string) {
	t.Helper()
	if os.Getenv("RECORD") == "" {
		compareRecorded(t, name, responses)
		return
	}
	if err := os.WriteFile(filepath.Join("testdata", name), []byte(responses+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestReferenceCalls(t *testing.T) {
	recordOrCompare(t, "calls.txt", strings.Join(makeRandomCalls(t, dial(t, startEtcd(t)...), recordedSeed, recordedCallCount).lines, "\n"))
}

// TestLiveEtcdCalls: kvd and etcd give the same responses to new random requests.
func TestLiveEtcdCalls(t *testing.T) {
	const rounds, calls = 20, 500
	for range rounds {
		seed := rand.Uint64()
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			want := makeRandomCalls(t, dial(t, startEtcd(t)...), seed, calls)
			got := makeRandomCalls(t, dial(t, start(t).EtcdEndpoints()...), seed, calls)
			compareLines(t, strings.Join(want.lines, "\n"), strings.Join(got.lines, "\n"))
		})
	}
}

func TestReferenceEtcdctl(t *testing.T) {
	recordOrCompare(t, "etcdctl.txt", etcdctlOutput(t, startEtcd(t)))
}

func TestReferenceJSON(t *testing.T) {
	addr := startEtcd(t)[0]
	awaitStorageVersion(t, addr)
	recordOrCompare(t, "json.txt", jsonResponses(t, addr))
}

// awaitStorageVersion waits until a new node of etcd knows the version of its storage. The node serves before that. Its
// first attempt to find the version can fail, and the next one comes 4 s later.
func awaitStorageVersion(t *testing.T, addr string) {
	t.Helper()
	ctx := testContext(t)
	if _, err := dial(t, addr).Get(ctx, "a"); err != nil { // until the port serves
		t.Fatal(err)
	}
	for {
		resp := send(t, http.MethodGet, "http://"+addr+"/version", "")
		if !strings.Contains(resp, `"storage":"unknown"`) {
			return
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			t.Fatalf("etcd still returns %s", resp)
		}
	}
}

// TestLiveEtcdMirrors: make-mirror copies keys from etcd to kvd and back.
func TestLiveEtcdMirrors(t *testing.T) {
	etcd, kvd := startEtcd(t), start(t).EtcdEndpoints()
	t.Run("in", func(t *testing.T) { checkMakeMirror(t, etcd, kvd) })
	t.Run("out", func(t *testing.T) { checkMakeMirror(t, start(t).EtcdEndpoints(), startEtcd(t)) })
}

// TestLiveEtcdSnapshots: 'kvctl import' imports a file of 'etcdctl snapshot save' into a keyspace. With RECORD=yes, the
// file is also stored for the tests of cmd/kvctl/internal/etcdfile.
func TestLiveEtcdSnapshots(t *testing.T) {
	addrs, ctx := startEtcd(t), testContext(t)
	etcd := dial(t, addrs...)
	lease, err := etcd.Grant(ctx, 600)
	if err != nil {
		t.Fatal(err)
	}
	for _, op := range []clientv3.Op{
		clientv3.OpPut("a", "old"), clientv3.OpPut("/registry/pods/x", "pod"), clientv3.OpPut("a", "new"),
		clientv3.OpPut("gone", "x"), clientv3.OpDelete("gone"), clientv3.OpPut("leased", "y", clientv3.WithLease(lease.ID)),
		clientv3.OpPut("back", "x"), clientv3.OpDelete("back"), clientv3.OpPut("back", "\x00\xff"),
	} {
		if _, err := etcd.Do(ctx, op); err != nil {
			t.Fatal(err)
		}
	}

	file := filepath.Join(t.TempDir(), "snapshot.db")
	run(t, filepath.Join(buildEtcdctl(t), "etcdctl"), "--endpoints", addrs[0], "snapshot", "save", file)
	if os.Getenv("RECORD") != "" {
		if err := pack(file, "../../../cmd/kvctl/internal/etcdfile/testdata/etcd-3.7.db.gz"); err != nil {
			t.Fatal(err)
		}
	}

	c := start(t)
	run(t, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"), "--endpoints", strings.Join(c.Endpoints(), ","),
		"import", file, "--into", "{etcd/default/1}k", "--with-leased")

	want, err := etcd.Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		t.Fatal(err)
	}
	got, err := dial(t, c.EtcdEndpoints()...).Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		t.Fatal(err)
	}

	keysAndValues := func(kvs []*mvccpb.KeyValue) (text string) {
		for _, kv := range kvs {
			text += fmt.Sprintf("%q=%q ", kv.Key, kv.Value)
		}
		return text
	}
	if keysAndValues(want.Kvs) != keysAndValues(got.Kvs) || len(want.Kvs) != 4 {
		t.Errorf("kvd has %s, want %s", keysAndValues(got.Kvs), keysAndValues(want.Kvs))
	}
}

func run(t *testing.T, name string, args ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %v: %v\n%s", name, args, err, out)
	}
}

// pack compresses a file with gzip.
func pack(from, to string) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	var packed bytes.Buffer
	w, err := gzip.NewWriterLevel(&packed, gzip.BestCompression)
	if err != nil {
		return err
	}
	_, err = w.Write(data)
	return errors.Join(err, w.Close(), os.MkdirAll(filepath.Dir(to), 0o700), os.WriteFile(to, packed.Bytes(), 0o600))
}
