package zookeeper

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

const (
	appLogin   = "app:secret"
	adminLogin = "admin:secret words"
)

// TestCopyTree copies a tree from ZooKeeper to kvd, and from there to another ZooKeeper. All three have to be equal,
// except for ephemeral znodes.
func TestCopyTree(t *testing.T) {
	kvd := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	old := startZooKeeper(t)
	node := kvd.Node(0).ZooKeeperAddr
	other := startZooKeeper(t)
	want := createTree(t, old)
	logins := filepath.Join(t.TempDir(), "logins")
	if err := os.WriteFile(logins, []byte(appLogin+"\n"+adminLogin+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, addrs := range [][2]string{{old, node}, {node, other}} {
		kvctl := command(t, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"),
			"zookeeper", "copy", addrs[0], addrs[1], "--from-logins", logins, "--to-logins", logins)
		kvctl.Env = append(os.Environ(), "KVCTL_CONFIG="+filepath.Join(t.TempDir(), "contexts"))
		var out strings.Builder
		kvctl.Stdout = &out
		if err := kvctl.Run(); err != nil {
			t.Fatal(err)
		}

		remark := "; skipped 1 ephemeral znode"
		if addrs[1] == other { // kvctl sets each protected ACL once; only /readonly had that happen in the source, too
			remark = "\nnot preserved: ACL versions of 2 znodes"
		}
		if wantOutput := fmt.Sprintf("copied %d znodes%s\n", len(want), remark); out.String() != wantOutput {
			t.Errorf("kvctl printed %q, want %q", &out, wantOutput)
		}

		got := describeTree(t, addrs[1])
		for _, path := range slices.Sorted(maps.Keys(want)) {
			if got[path] != want[path] {
				t.Errorf("%s: %s, want %s", path, got[path], want[path])
			}
		}
		if len(got) != len(want) {
			t.Errorf("%d znodes, want %d", len(got), len(want))
		}
	}
}

// TestCopyBeyondMaxReplay: a copy to ZooKeeper fails and names the counters that need more steps than --max-replay. A second
// run with a higher limit completes it.
func TestCopyBeyondMaxReplay(t *testing.T) {
	node, target := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true}).Node(0).ZooKeeperAddr, startZooKeeper(t)
	openACL := zk.WorldACL(zk.PermAll)
	steps := []any{
		&zk.SetDataRequest{Path: "/ids", Data: []byte("data"), Version: -1},
		&zk.CreateRequest{Path: "/ids/child", Acl: openACL}, &zk.DeleteRequest{Path: "/ids/child", Version: -1},
	}
	if _, err := connectAsAll(t, node).Multi(append([]any{&zk.CreateRequest{Path: "/ids", Acl: openACL}}, slices.Repeat(steps, 20)...)...); err != nil {
		t.Fatal(err)
	}

	for _, run := range []struct {
		maxReplay, output string
		status            int
	}{
		{"19", "copied 2 znodes\nnot preserved: version of /ids is 0 instead of 20\nnot preserved: sequence of /ids is 0 instead of 20\n", 1},
		{"20", "copied 2 znodes\n", 0},
	} {
		kvctl := command(t, filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl"), "zookeeper", "copy", node, target, "--max-replay", run.maxReplay)
		var out strings.Builder
		kvctl.Stdout = &out
		err := kvctl.Run()
		if status := kvctl.ProcessState.ExitCode(); status != run.status {
			t.Errorf("--max-replay %s: status %d (%v), want %d", run.maxReplay, status, err, run.status)
		}
		if out.String() != run.output {
			t.Errorf("--max-replay %s: kvctl printed %q, want %q", run.maxReplay, &out, run.output)
		}
	}

	if got, want := describeTree(t, target), describeTree(t, node); !maps.Equal(got, want) {
		t.Errorf("the copy is %q, want %q", got, want)
	}
}

// createTree fills an empty ZooKeeper, and returns the description of all znodes but an ephemeral one.
func createTree(t *testing.T, addr string) map[string]string {
	t.Helper()
	c := connectAsAll(t, addr)
	openACL := zk.WorldACL(zk.PermAll)
	create := func(path string, data []byte, flags int32, acl []zk.ACL) {
		t.Helper()
		if _, err := c.Create(path, data, flags, acl); err != nil {
			t.Fatalf("create %s: %v", path, err)
		}
	}

	create("/app", []byte("one\x00\xff"), zk.FlagPersistent, openACL)
	create("/app/secret", []byte("two"), zk.FlagPersistent,
		append(zk.DigestACL(zk.PermRead, "app", "secret"), zk.DigestACL(zk.PermAll, "admin", "secret words")...))
	create("/app/secret/child", nil, zk.FlagPersistent, openACL)
	create("/app/large", make([]byte, 1_000_000), zk.FlagPersistent, openACL)
	for range 3 {
		if _, err := c.Set("/app/large", make([]byte, 1_000_000), -1); err != nil {
			t.Fatal(err)
		}
	}
	create("/app/session", nil, zk.FlagEphemeral, openACL)

	queue := "/queue" + strings.Repeat("-", 1000) // with a long path, kvctl needs several requests for each counter
	create(queue, nil, zk.FlagPersistent, openACL)
	for range 300 {
		create(queue+"/job", nil, zk.FlagSequence, openACL)
	}
	if _, err := c.Multi(slices.Repeat([]any{&zk.SetDataRequest{Path: queue, Data: []byte("three"), Version: -1}}, 600)...); err != nil {
		t.Fatal(err)
	}
	for i := range 290 { // kvd must not use the numbers of these znodes again
		if err := c.Delete(fmt.Sprintf("%s/job%010d", queue, i), -1); err != nil {
			t.Fatal(err)
		}
	}

	create("/readonly", nil, zk.FlagPersistent, openACL)
	create("/readonly/child", nil, zk.FlagPersistent, zk.WorldACL(zk.PermRead|zk.PermAdmin))
	if _, err := c.SetACL("/readonly", zk.WorldACL(zk.PermRead|zk.PermAdmin), -1); err != nil {
		t.Fatal(err)
	}

	want := describeTree(t, addr)
	delete(want, "/app/session")
	return want
}

// connectAsAll returns a client that may read everything.
func connectAsAll(t *testing.T, addr string) *zk.Conn {
	t.Helper()
	c := connect(t, []string{addr})
	t.Cleanup(c.Close)
	for _, login := range []string{appLogin, adminLogin} {
		if err := c.AddAuth("digest", []byte(login)); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// describeTree returns what a copy has to preserve of each znode, by path.
func describeTree(t *testing.T, addr string) map[string]string {
	t.Helper()
	c := connectAsAll(t, addr)
	found := make(map[string]string)
	var visit func(path string)
	visit = func(path string) {
		data, _, err := c.Get(path)
		if err != nil {
			t.Fatalf("get %s: %v", path, err)
		}
		acl, _, err := c.GetACL(path)
		if err != nil {
			t.Fatalf("get ACL of %s: %v", path, err)
		}
		children, stat, err := c.Children(path)
		if err != nil {
			t.Fatalf("list %s: %v", path, err)
		}

		found[path] = fmt.Sprintf("%d bytes %.20q, ACL %v, version %d, next number %d", len(data), data, acl, stat.Version, (stat.Cversion+stat.NumChildren)/2)
		for _, name := range children {
			if child := strings.TrimSuffix(path, "/") + "/" + name; child != "/zookeeper" {
				visit(child)
			}
		}
	}

	visit("/")
	return found
}
