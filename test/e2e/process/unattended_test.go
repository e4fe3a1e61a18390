package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// awaitUnfinalized waits until both the health check and the metrics report an unfinalized upgrade, or neither does.
func awaitUnfinalized(t *testing.T, c *cluster.Cluster, k *kvctl, want bool) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		_, metrics := fetchPage(t, c.Node(0).HTTPAddr, "/metrics")
		warned := strings.Contains(k.run(t, "check", "health").stdout, "not finalized")
		if exported := strings.Contains(metrics, "\nkvd_upgrade_unfinalized 1"); warned != want || exported != want {
			return fmt.Errorf("unfinalized upgrade: got warning %t and metric %t, want %t", warned, exported, want)
		}
		return nil
	})
}

// One command restores keys and users into a closed cluster. Repeating it changes nothing, even without the archive.
func TestInitialRestore(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	write := func(name string, content any) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, fmt.Append(nil, content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	old, backups := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}), filepath.Join(dir, "backups")
	k := newKvctl(t, old.Endpoints()...)
	k.runOK(t, "put", "k", "old")
	asReader := "--token-file=" + write("reader", adminKvctl(t, old).runJSON(t, "user", "add", "reader", "--role", "backup", "--token")["token"])
	k.runOK(t, "backup", "create", backups)

	asRoot := "--token-file=" + write("root", k.runJSON(t, "token", "generate")["token"])
	users := write("users.yaml", "users: {root: {roles: [admin], token-file: root}}")
	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 2, Args: []string{"--initial-users", users, "--await-restore"}})
	c.StartNode(0)
	k = newKvctl(t, c.Endpoints()...)
	k.runOK(t, asRoot, "backup", "restore", backups, "--initial")
	wantEqual(t, "restored value", strings.TrimSpace(k.runOK(t, asReader, "get", "k")), "old")

	k.runOK(t, asRoot, "put", "k", "new")
	k.runOK(t, asRoot, "backup", "restore", filepath.Join(dir, "deleted"), "--initial")
	wantEqual(t, "value after a rerun", strings.TrimSpace(k.runOK(t, asReader, "get", "k")), "new")
}

// A plain restore into a cluster that awaits an initial one names the missing flag, instead of suspecting the quorum.
func TestRestoreWithoutInitial(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	backups, tokenFile, users := filepath.Join(dir, "backups"), filepath.Join(dir, "root"), filepath.Join(dir, "users.yaml")
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Endpoints()...)
	k.runOK(t, "backup", "create", backups)
	for path, text := range map[string]string{
		tokenFile: k.runOK(t, "token", "generate"),
		users:     "users: {root: {roles: [admin], token-file: root}}",
	} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1, Args: []string{"--initial-users", users, "--await-restore"}})
	c.StartNode(0)
	k = newKvctl(t, c.Endpoints()...)
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		const want = "rerun the command with --initial"
		got := k.run(t, "--token-file="+tokenFile, "--timeout=1s", "backup", "restore", backups).stderr
		if !strings.Contains(got, want) {
			return fmt.Errorf("got error %q, want %q", got, want)
		}
		return nil
	})
}
