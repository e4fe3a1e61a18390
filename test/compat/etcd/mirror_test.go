package etcd

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestMakeMirror: etcdctl copies a keyspace to another cluster while it changes.
func TestMakeMirror(t *testing.T) {
	t.Parallel()
	checkMakeMirror(t, start(t).EtcdEndpoints(), start(t).EtcdEndpoints())
}

// checkMakeMirror runs 'etcdctl make-mirror' from one cluster to another, and waits until both have the same keys.
func checkMakeMirror(t *testing.T, from, to []string) {
	t.Helper()
	ctx := testContext(t)
	source := dial(t, from...)
	target := dial(t, to...)
	put := func(i int) {
		if _, err := source.Put(ctx, fmt.Sprintf("mirrored/%04d", i), strings.Repeat("x", i)); err != nil {
			t.Fatal(err)
		}
	}

	const before, during = 1100, 100 // make-mirror reads the first keys in more than one page
	writes := make([]clientv3.Op, 0, 100)
	for i := range before {
		writes = append(writes, clientv3.OpPut(fmt.Sprintf("mirrored/%04d", i), "x"))
		if len(writes) == cap(writes) {
			if _, err := source.Txn(ctx).Then(writes...).Commit(); err != nil {
				t.Fatal(err)
			}
			writes = writes[:0]
		}
	}

	cmd := exec.CommandContext(ctx, filepath.Join(buildEtcdctl(t), "etcdctl"), "--endpoints", strings.Join(from, ","),
		"make-mirror", "--prefix", "mirrored/", to[0])
	var output strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &output
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := cmd.Process.Kill(); err != nil {
			t.Error(err)
		}
		_ = cmd.Wait() // the error only says that the process was killed
		if t.Failed() {
			t.Logf("make-mirror said:\n%s", output.String())
		}
	}()

	for i := range during {
		put(i)
	}
	if _, err := source.Delete(ctx, "mirrored/0010", clientv3.WithRange("mirrored/0050")); err != nil {
		t.Fatal(err)
	}
	put(before)

	want := mirroredKeys(t, source)
	for got := ""; got != want; {
		got = mirroredKeys(t, target)
		if ctx.Err() != nil {
			t.Fatalf("the mirror has %d bytes of %d", len(got), len(want))
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// mirroredKeys returns the mirrored keys and their values.
func mirroredKeys(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	resp, err := c.Get(testContext(t), "mirrored/", clientv3.WithPrefix())
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, kv := range resp.Kvs {
		fmt.Fprintf(&text, "%s=%s\n", kv.Key, kv.Value)
	}
	return text.String()
}
