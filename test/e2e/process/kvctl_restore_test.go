package process

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestExportDuringCompact: an export returns the keys as they were at one time, even if the history is compacted during the
// export.
func TestExportDuringCompact(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	k := newKvctl(t, c.Endpoints()...)
	const keys = 60
	var lines strings.Builder
	lines.WriteString("key,value\n")
	for i := range keys { // more data than kvctl reads ahead
		fmt.Fprintf(&lines, "big/%02d,%s\n", i, strings.Repeat("x", 500_000))
	}
	k.runWithStdin(t, strings.NewReader(lines.String()), "import", "-").wantStatus(t, statusOK)
	before := timeBetweenWrites()
	k.runOK(t, "del", "big/59")

	export := k.start(t, "export", "-", "--format", "jsonl", "--as-of", "1ms")
	if _, err := export.stdout.ReadString('\n'); err != nil {
		t.Fatal(err)
	}
	k.runOK(t, "put", "big/58", "changed")
	k.runOK(t, "compact")
	rest, err := io.ReadAll(export.stdout)
	if err != nil {
		t.Fatal(err)
	}
	export.awaitEnd(t).wantStatus(t, statusOK)
	if n := strings.Count(string(rest), "\n"); n != keys-2 || strings.Contains(string(rest), "changed") {
		t.Errorf("after the first line, the export has %d lines, want %d of the same time", n, keys-2)
	}
	k.run(t, "backup", "restore", "--from-history", before, "--prefix", "big/").wantStatus(t, statusFailed, "compacted")
}

// TestRestoreBeforeGap: a file with changes is lost. Every command that needs them fails, and names the --as-of that accepts
// the loss.
func TestRestoreBeforeGap(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Endpoints()...)
	k.runOK(t, "put", "a", "1")
	follow := k.start(t, "backup", "follow", dir, "--every", "100ms")
	var files []string
	eventually(t, func() bool {
		k.runOK(t, "put", "b", fmt.Sprint(len(files)))
		files, _ = filepath.Glob(filepath.Join(dir, "*", "changes", "*"))
		return len(files) > 2
	})
	follow.signal(t, os.Interrupt)
	follow.awaitEnd(t)
	if err := os.Remove(files[1]); err != nil {
		t.Fatal(err)
	}
	restored := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Endpoints()...)
	lastRestorable, _, _ := strings.Cut(filepath.Base(files[1]), "-")
	lastRestorable = strings.TrimLeft(lastRestorable, "0")
	for _, command := range []string{"restore", "restore --missing", "restore --prefix b --dry-run", "drill", "verify", "list"} {
		args := append(strings.Fields("backup "+command), dir)
		restored.run(t, args...).wantStatus(t, statusFailed, "are missing", "--as-of "+lastRestorable)
	}
	restored.run(t, "get", "a").wantStatus(t, statusNotFound)

	restored.runOK(t, "backup", "restore", dir, "--as-of", lastRestorable)
	restored.runOK(t, "get", "a")
}

// TestRestoreFromOlderBackup: the newest backup is corrupt. The previous one, together with the changes since, still has
// all keys.
func TestRestoreFromOlderBackup(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2}).Endpoints()...)
	for _, key := range []string{"a", "b"} {
		k.runOK(t, "put", key, "1")
		k.runOK(t, "backup", "create", dir)
	}

	last := client.TimeOf(jsonNumber(t, k.runJSON(t, "put", "c", "1")["revision"]))
	follow := k.start(t, "backup", "follow", dir, "--every", "100ms")
	var older map[string]any
	eventually(t, func() bool {
		older = k.runJSON(t, "backup", "list", dir)["backups"].([]any)[0].(map[string]any)
		until, err := time.Parse(time.RFC3339, fmt.Sprint(older["restorable_to"]))
		return err == nil && !until.Before(last)
	})
	follow.signal(t, os.Interrupt)
	follow.awaitEnd(t)

	files, err := filepath.Glob(filepath.Join(dir, "*", "base", "*", "00000.zst"))
	if err != nil || len(files) != 2 || os.Truncate(files[1], 5) != nil {
		t.Fatalf("%q, %v", files, err)
	}

	restored := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Endpoints()...)
	restored.run(t, "backup", "restore", dir).wantStatus(t, statusFailed, "00000.zst", "--revision", "--as-of")
	restored.runOK(t, "backup", "restore", dir, "--revision", fmt.Sprint(older["revision"]), "--as-of", fmt.Sprint(older["restorable_to"]))
	wantEqual(t, "restored keys", restored.runOK(t, "range"), "a\t1\nb\t1\nc\t1\n")
}

// TestExportWithoutLeader: keys can be exported even if no shard has a leader, which would otherwise keep the history
// during the export.
func TestExportWithoutLeader(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 1})
	k := newKvctl(t, c.Endpoints()...)
	written := k.runJSON(t, "put", "a", "1")["revision"]
	k.runOK(t, "put", "b", "2")
	awaitReplicasCaughtUp(t, c.Client())
	c.Kill(1)
	c.Kill(2)
	k = newKvctl(t, c.Endpoints()[0])
	for _, flags := range [][]string{{"--stale"}, {"--revision", fmt.Sprint(written)}} {
		out := k.runOK(t, append([]string{"export", "-", "--format", "csv"}, flags...)...)
		if !strings.Contains(out, "a,1") {
			t.Errorf("export with %q prints %q", flags, out)
		}
	}
}
