package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// Exit statuses of kvd.
const (
	kvdStatusOK     = 0
	kvdStatusFailed = 1
	kvdStatusUsage  = 2
)

// wantExit runs a command, which has to end by itself with the given status and a message that contains some texts.
func wantExit(t *testing.T, cmd *exec.Cmd, status int, texts ...string) {
	t.Helper()
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	timer := time.AfterFunc(cluster.WaitTimeout, func() { _ = cmd.Process.Kill() })
	defer timer.Stop()
	var exit *exec.ExitError
	if err := cmd.Wait(); err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	checkExit(t, fmt.Sprint(cmd.Args[1:]), cmd.ProcessState.ExitCode(), out.String(), status, texts...)
}

// checkExit checks the exit status and the output of a kvd that has ended. The error message at the end of the output has to
// contain all texts.
func checkExit(t *testing.T, args string, got int, out string, status int, texts ...string) {
	t.Helper()
	if got != status {
		t.Fatalf("kvd %s: status %d, want %d\n%s", args, got, status, out)
	}
	if strings.Contains(out, "goroutine ") {
		t.Errorf("kvd %s prints a stack:\n%s", args, out)
	}
	var message string
	for line := range strings.Lines(out) {
		if strings.HasPrefix(line, "kvd: ") || message != "" {
			message += line
		}
	}
	for _, s := range texts {
		if !strings.Contains(message, s) {
			t.Errorf("kvd %s: the message does not contain %q:\n%s", args, s, out)
		}
	}
}

// newOneNode returns a cluster of one node with one shard, which is not started yet.
func newOneNode(t *testing.T) *cluster.Cluster {
	t.Helper()
	return cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
}

// TestBadSettings: for invalid flags, variables and configuration files, kvd names the invalid setting and ends with status
// 2, before it creates any file.
func TestBadSettings(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	file := func(name, content string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}

	for _, test := range []struct {
		name  string
		args  []string
		env   string
		texts []string
	}{
		{"unknown flag", []string{"--sharts", "4"}, "", []string{"--sharts"}},
		{"argument", []string{"n1"}, "", []string{"n1"}},
		{"unknown variable", nil, "KVD_SHARTS=4", []string{"KVD_SHARTS", "unknown setting"}},
		{"bad variable", nil, "KVD_REPLICAS=many", []string{"KVD_REPLICAS", `"many"`}},
		{"no shards", []string{"--shards", "0"}, "", []string{"--shards", "positive integer"}},
		{"too many shards", []string{"--shards", "100000"}, "", []string{"--shards", "out of range"}},
		{"bad name", []string{"--name", "a b"}, "", []string{"--name", `"a b"`}},
		{"bad address", []string{"--listen-client", "here"}, "", []string{"--listen-client", "HOST:PORT"}},
		{"bad duration", []string{"--drain-timeout", "5"}, "", []string{"--drain-timeout", "500ms"}},
		{"bad level", []string{"--log-level", "loud"}, "", []string{"--log-level", "loud"}},
		{"same port twice", []string{"--listen-http", "127.0.0.1:7", "--listen-client", "127.0.0.1:7"}, "", []string{"--listen-http", "own port"}},
		{"all interfaces", []string{"--listen-client", ":7"}, "", []string{"--listen-client", "--advertise-client"}},
		{"not in the cluster", []string{"--name", "n9"}, "", []string{"--initial-cluster", "n9=HOST:PEERPORT"}},
		{"more replicas than nodes", []string{"--replicas", "3"}, "", []string{"--replicas", "1 nodes"}},
		{"node twice", []string{"--initial-cluster", "n1=h:1,n1=h:2"}, "", []string{"--initial-cluster", "twice"}},
		{"address twice", []string{"--initial-cluster", "n1=h:1,n2=h:1"}, "", []string{"--initial-cluster", "same address"}},
		{"other peer port", []string{"--initial-cluster", "n1=127.0.0.1:9"}, "", []string{"--listen-peer", "n1=127.0.0.1:9", "--advertise-peer"}},
		{"contradicting peer address", []string{"--advertise-peer", "h:9"}, "", []string{"--advertise-peer", "conflicts with"}},
		{"no certificates", []string{"--tls-dir", filepath.Join(dir, "none")}, "", []string{"--tls-dir", "does not exist", "kvctl cert create-node n1"}},
		{"no cluster key", []string{"--cluster-key-file", filepath.Join(dir, "none")}, "", []string{"--cluster-key-file", "kvctl cert create-key"}},
		{"absent file", []string{"--config", filepath.Join(dir, "none.yaml")}, "", []string{"none.yaml", "no such file"}},
		{"unknown key", []string{"--config", file("key.yaml", "replicas: 1\nsharts: 4\n")}, "", []string{"key.yaml:2", "sharts", "unknown setting"}},
		{"key twice", []string{"--config", file("twice.yaml", "replicas: 1\nreplicas: 1\n")}, "", []string{"twice.yaml", "replicas"}},
		{"bad value", []string{"--config", file("value.yaml", "drain-timeout: soon\n")}, "", []string{"value.yaml:1", "soon"}},
		{"no YAML", []string{"--config", file("no.yaml", "{{{")}, "", []string{"no.yaml"}},
		{"list", []string{"--config", file("list.yaml", "- a\n")}, "", []string{"list.yaml:1"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := newOneNode(t)
			cmd := c.Command(0, test.args...)
			if test.env != "" {
				cmd.Env = append(cmd.Env, test.env)
			}
			wantExit(t, cmd, kvdStatusUsage, append(test.texts, "see 'kvd start --help'")...)
			if _, err := os.Stat(c.Node(0).DataDir); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("kvd has created the data directory: %v", err)
			}
		})
	}

	for _, args := range [][]string{{}, {"frobnicate"}, {"dev", "--nodes", "2"}, {"dev", "--port", "-1"}, {"dev", "x"}, {"version", "x"}, {"help", "frobnicate"}} {
		cmd := exec.CommandContext(t.Context(), cluster.Build(t), args...)
		cmd.Dir = t.TempDir()
		wantExit(t, cmd, kvdStatusUsage, "--help'")
	}
}

// TestPortInUse: if another process uses one of the three ports, the message has the address and the flag.
func TestPortInUse(t *testing.T) {
	t.Parallel()
	c := newOneNode(t)
	for flag, addr := range map[string]string{
		"--listen-client": c.Node(0).ClientAddr, "--listen-peer": c.Node(0).PeerAddr, "--listen-http": c.Node(0).HTTPAddr,
	} {
		l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		wantExit(t, c.Command(0), kvdStatusFailed, addr, "is in use by another process", flag)
		l.Close()
	}
}

// TestDirectoryInUse: a node rejects a data directory that is in use, or that belongs to a node with other settings.
func TestDirectoryInUse(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	other := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
	wantExit(t, other.Command(0, "--data-dir", c.Node(0).DataDir), kvdStatusFailed, "in use", c.Node(0).DataDir)
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v") // the first node still works

	// Settings that contradict the data directory:
	c.Stop(0)
	wantExit(t, c.Command(0, "--shards", "3"), kvdStatusUsage, "--shards", "created with 1")
	renamed := []string{"--name", "n2", "--initial-cluster", "n2=" + c.Node(0).PeerAddr}
	wantExit(t, c.Command(0, renamed...), kvdStatusFailed, c.Node(0).DataDir, `"n1"`, `"n2"`)
	c.StartNode(0)
	c.WaitHealthy(cluster.WaitTimeout)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
}

// TestDirWithOtherFiles: a node rejects a data directory with other files, and does not change them. It also rejects a
// file instead of a directory.
func TestDirWithOtherFiles(t *testing.T) {
	t.Parallel()
	c := newOneNode(t)
	dir := c.Node(0).DataDir
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	thesis := filepath.Join(dir, "thesis.tex")
	if err := os.WriteFile(thesis, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	wantExit(t, c.Command(0), kvdStatusFailed, dir, "thesis.tex", "empty directory")
	entries, err := os.ReadDir(dir)
	if err != nil || len(entries) != 1 {
		t.Errorf("the directory now has %v, %v", entries, err)
	}
	wantExit(t, c.Command(0, "--data-dir", thesis), kvdStatusFailed, thesis, "not a directory")
}

// TestDirectoryOfOtherCluster: a node with the data directory of another cluster is rejected by the other nodes, and
// exits. The cluster continues to work.
func TestDirectoryOfOtherCluster(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Shards: 1})
	other := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	other.Stop(0)
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v")

	c.Stop(0)
	wantExit(t, c.Command(0, "--data-dir", other.Node(0).DataDir), kvdStatusFailed, other.Node(0).DataDir, "belongs to cluster")
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
	c.StartNode(0)
	c.WaitHealthy(cluster.WaitTimeout)
	k.runOK(t, "put", "k", "w")
}

// TestSignals: SIGTERM and SIGINT end a node with status 0. It keeps its data, and can start again with other addresses.
func TestSignals(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	var value string
	for _, sig := range []os.Signal{syscall.SIGTERM, os.Interrupt} {
		c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1, Dir: dir}) // has other ports each time
		cmd := c.Command(0)
		var out bytes.Buffer
		cmd.Stderr = &out
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}

		k := newKvctl(t, c.Endpoints()...)
		if value != "" {
			wantEqual(t, "value after the restart", k.runOK(t, "get", "k"), value)
		}
		value = sig.String()
		k.runOK(t, "put", "k", value)

		if err := cmd.Process.Signal(sig); err != nil {
			t.Fatal(err)
		}
		if err := cmd.Wait(); err != nil {
			t.Errorf("%v: %v\n%s", sig, err, out.String())
		}
	}
}

// TestChangeAllAddresses: all nodes of a cluster can change their ports at the same time.
func TestChangeAllAddresses(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := cluster.Start(t, cluster.Options{Shards: 1, Dir: dir})
	newKvctl(t, c.Endpoints()...).runOK(t, "put", "k", "v")
	for i := range 3 {
		c.Stop(i)
	}

	c = cluster.Start(t, cluster.Options{Shards: 1, Dir: dir})
	k := newKvctl(t, c.Node(1).ClientAddr)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
	k.runOK(t, "put", "k", "w")

	// A node is ready when the cluster map has its own addresses. The node that responds here may receive the others'
	// addresses slightly later.
	deadline := time.Now().Add(cluster.WaitTimeout)
	for i := 0; i < 3; {
		n, _ := jsonList(t, k.runJSON(t, "status")["nodes"])[i].(map[string]any)
		if n["client_addr"] == c.Node(i).ClientAddr && n["peer_addr"] == c.Node(i).PeerAddr && n["alive"] == true {
			i++
		} else if time.Now().After(deadline) {
			t.Fatalf("the cluster map still has node %d as %v", i+1, n)
		}
	}
}

// corruption is a way to corrupt a stopped node's file.
type corruption struct {
	name  string
	file  string // relative to the data directory
	apply func(t *testing.T, path string)
	texts []string // expected in the node's error message
}

// TestCorruptFiles: a single node with a corrupt log or identity names the file and does not start. With a corrupt data file, it
// names the file and keeps running, but serves nothing from that file.
func TestCorruptFiles(t *testing.T) {
	t.Parallel()
	data := []corruption{
		{"HalfData", "shard-1/data.db", truncateTo(1, 50), []string{"shard 1", "data.db"}},
		{"AlmostNoData", "shard-1/data.db", truncateTo(1, 1000000), []string{"shard 1", "data.db"}},
		{"EmptyData", "shard-1/data.db", truncateTo(0, 1), nil},
		{"HalfIdentity", "node.json", truncateTo(1, 2), []string{"node.json", "restore"}},
		{"NoIdentity", "node.json", func(t *testing.T, path string) {
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		}, []string{"node.json"}},
		{"GarbageData", "shard-1/data.db", replaceWithGarbage, []string{"shard 1", "data.db"}},
	}
	t.Run("boltdb", func(t *testing.T) { testCorruptFiles(t, "boltdb", "shard-1/log.db", data) })
	t.Run("node", func(t *testing.T) { testCorruptFiles(t, "node", "log/0000000000000001.log", nil) })
}

func testCorruptFiles(t *testing.T, kind, log string, corruptions []corruption) {
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1, Args: []string{"--log-store", kind}})
	values := writeValues(t, c)
	c.Stop(0)
	intact := c.Node(0).DataDir + "-intact"
	copyDir(t, c.Node(0).DataDir, intact)

	for _, d := range append(corruptions,
		corruption{"HalfLog", log, truncateTo(1, 50), []string{log}},
		corruption{"AlmostNoLog", log, truncateTo(1, 1000000), []string{log}},
		corruption{"GarbageLog", log, replaceWithGarbage, []string{log}},
	) {
		t.Run(d.name, func(t *testing.T) {
			copyDir(t, intact, c.Node(0).DataDir)
			d.apply(t, filepath.Join(c.Node(0).DataDir, d.file))
			if filepath.Base(d.file) == "data.db" {
				wantClosedReplica(t, c, d.texts...)
				return
			}
			wantExit(t, c.Command(0), kvdStatusFailed, d.texts...)
		})
	}

	t.Run("FlippedBytes", func(t *testing.T) {
		copyDir(t, intact, c.Node(0).DataDir)
		flipBytes(t, filepath.Join(c.Node(0).DataDir, "shard-1", "data.db"))
		wantClosedReplica(t, c, "shard 1", "data file is corrupt")
	})

	copyDir(t, intact, c.Node(0).DataDir)
	c.StartNode(0)
	c.WaitHealthy(cluster.WaitTimeout)
	cl := c.Client()
	for key, want := range values {
		kv, err := cl.Get(t.Context(), key)
		if err != nil || string(kv.Value) != want {
			t.Fatalf("with the intact files: %s = %.20q, %v", key, kv.Value, err)
		}
	}
}

// TestLogStore: a node uses the log store with which its data directory was created, and rejects another --log-store.
// migrate-log converts the logs.
func TestLogStore(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 2})
	dir := c.Node(0).DataDir
	wantExit(t, c.Command(0, "--log-store", "paper"), kvdStatusUsage, "--log-store", "paper", "boltdb", "node")

	first := c.Command(0, "--log-store", "node")
	if err := first.Start(); err != nil {
		t.Fatal(err)
	}
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "k", "v")
	if err := first.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = first.Wait() // it was killed
	wantExit(t, c.Command(0, "--log-store", "boltdb"), kvdStatusUsage, "--log-store", dir, `"node"`, `"boltdb"`, "omit")

	c.StartNode(0) // without --log-store
	c.WaitHealthy(cluster.WaitTimeout)
	wantEqual(t, "value", k.runOK(t, "get", "k"), "v")

	// Migrate to the other log store and back. The last migration has nothing to do.
	wantExit(t, migrateLog(t, dir, "boltdb"), kvdStatusFailed, "in use", dir)
	c.Stop(0)
	wantExit(t, migrateLog(t, dir, ""), kvdStatusUsage, "--to")
	wantExit(t, migrateLog(t, filepath.Dir(dir), "boltdb"), kvdStatusFailed, "not a kvd data directory")

	for _, kind := range []string{"boltdb", "node", "node"} {
		if out, err := migrateLog(t, dir, kind).CombinedOutput(); err != nil || !strings.Contains(string(out), kind) {
			t.Fatalf("migrate to %s: %s, %v", kind, out, err)
		}
		_, boltErr := os.Stat(filepath.Join(dir, "shard-1", "log.db"))
		segments, _ := os.ReadDir(filepath.Join(dir, "log")) // the directory stays, because it may be a mount point
		if (boltErr == nil) != (kind == "boltdb") || (len(segments) > 0) != (kind == "node") {
			t.Errorf("after the migration to %s: log.db: %v, log: %v", kind, boltErr, segments)
		}

		c.StartNode(0)
		c.WaitHealthy(cluster.WaitTimeout)
		wantEqual(t, "value", k.runOK(t, "get", "k"), "v")
		k.runOK(t, "put", "other", kind)
		c.Stop(0)
	}
}

// migrateLog returns the command that migrates the logs in a data directory to another log store.
func migrateLog(t *testing.T, dir, to string) *exec.Cmd {
	t.Helper()
	return exec.CommandContext(t.Context(), cluster.Build(t), "migrate-log", "--data-dir", dir, "--to", to)
}

// writeValues writes enough values to fill many pages of a data file, and returns them by key.
func writeValues(t *testing.T, c *cluster.Cluster) map[string]string {
	t.Helper()
	cl := c.Client()
	values := map[string]string{}
	for i := range 200 {
		key := fmt.Sprintf("k%03d", i)
		values[key] = strings.Repeat(key+"/", 1000)
		if _, err := cl.Put(t.Context(), key, []byte(values[key])); err != nil {
			t.Fatal(err)
		}
	}
	return values
}

// truncateTo returns a function that truncates a file to num/den of its size.
func truncateTo(num, den int64) func(*testing.T, string) {
	return func(t *testing.T, path string) {
		t.Helper()
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Truncate(path, info.Size()*num/den); err != nil {
			t.Fatal(err)
		}
	}
}

// replaceWithGarbage replaces the whole content of a file.
func replaceWithGarbage(t *testing.T, path string) {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, bytes.Repeat([]byte("garbage\n"), int(info.Size()/8)), 0o600); err != nil {
		t.Fatal(err)
	}
}

// flipBytes changes a byte in each copy of the value of k077 in a data file.
func flipBytes(t *testing.T, path string) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	flipped := 0
	for i := 0; ; flipped++ {
		offset := bytes.Index(data[i:], []byte("k077/k077/"))
		if offset < 0 {
			break
		}
		data[i+offset] ^= 0x20
		i += offset + 5
	}
	if flipped == 0 {
		t.Fatal("the file does not contain the value of k077")
	}

	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
}

// wantClosedReplica starts node 0, whose file of shard 1 has corrupt records. The node has to report that with all the texts, and
// serve no key. An operator cannot accept the file.
func wantClosedReplica(t *testing.T, c *cluster.Cluster, texts ...string) {
	t.Helper()
	c.StartNode(0)
	poll.Eventually(t, cluster.WaitTimeout, 50*time.Millisecond, func() error {
		got := fmt.Sprint(c.CheckReady(t.Context(), 0))
		for _, text := range append(texts, "It cannot be repaired") {
			if !strings.Contains(got, text) {
				return fmt.Errorf("/readyz: got %q, want %q", got, text)
			}
		}
		return nil
	})

	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	if kv, err := c.Client().Get(ctx, "k077"); err == nil || errors.Is(err, client.ErrNotFound) {
		t.Errorf("got %.20q and error %v, want an unavailable shard", kv.Value, err)
	}
	ctx, cancel = context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	if page, err := c.Client().RangePage(ctx); err == nil || len(page.KVs) > 0 {
		t.Errorf("range: got %d keys and error %v, want an unavailable shard", len(page.KVs), err)
	}
	c.Stop(0)
	wantExit(t, acceptCommand(t, c, "--shard", "1"), kvdStatusFailed, "cannot accept", "restore a backup")
}

func copyDir(t *testing.T, from, to string) {
	t.Helper()
	if err := os.RemoveAll(to); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		t.Fatal(err)
	}
}
