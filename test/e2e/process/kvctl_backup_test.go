package process

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestBackupAndRestore: a backup can be restored into an empty cluster of another size, with the same revisions,
// permissions and keyspaces.
func TestBackupAndRestore(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	old := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
	k := newKvctl(t, old.Endpoints()...)
	lines := "key,value\n"
	for _, letter := range "abcdefghijklmnopqrstuvwxyz" {
		lines += strings.Repeat(string(letter), 3) + ",first\n"
	}
	k.runWithStdin(t, strings.NewReader(lines), "import", "-").wantStatus(t, statusOK)
	k.runOK(t, "put", "bbb", "second")
	k.runOK(t, "put", "service", "here", "--ttl", "1h")
	k.run(t, "backup", "list", dir).wantStatus(t, statusNotFound, "no such directory")
	token := fmt.Sprint(adminKvctl(t, old).runJSON(t, "user", "add", "root", "--role", "admin", "--token")["token"])

	k.runOK(t, "policy", "set", "--heal-after", "37m")
	k.runOK(t, "etcd", "create", "events", "--shard", "3")
	// keyspaces returns the names of the keyspaces, each with the prefix of its keys.
	keyspaces := func(k *kvctl) (summary string) {
		t.Helper()
		for _, entry := range k.runJSON(t, "etcd", "list")["keyspaces"].([]any) {
			space := entry.(map[string]any)
			summary += fmt.Sprint(space["name"], "=", space["prefix"], " ")
		}
		return summary
	}

	created := wantFields(t, k.runJSON(t, "backup", "create", dir), "cluster:string", "revision:number",
		"time:string", "keys:number", "leased:number", "bytes:number", "stored:number", "restorable_to:string")
	wantEqual(t, "keys", created["keys"], "27")
	k.runOK(t, "put", "later", "lost")
	k.runOK(t, "backup", "verify", dir)
	if list := k.runOK(t, "backup", "list", dir); !strings.Contains(list, "27") {
		t.Errorf("backup list prints %q", list)
	}
	k.run(t, "backup", "restore", dir).wantStatus(t, statusConditionFailed, "a restore requires an empty cluster", "--missing", "--await-restore")
	wantEqual(t, "a key after the refusal", k.runOK(t, "get", "later"), "lost")

	fresh := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 2})
	restored := newKvctl(t, fresh.Endpoints()...)
	restored.run(t, "backup", "restore", dir).wantStatus(t, statusConditionFailed, "the backup has users")
	report := restored.runJSON(t, "backup", "restore", dir, "--keys-only")
	wantEqual(t, "restored keys", report["keys"], "27")
	wantEqual(t, "keys on leases", report["left_out"], "0")
	if jsonString(t, restored.runJSON(t, "get", "service")["lease"]) == "" {
		t.Error("the restored key has no lease, want its TTL")
	}

	restored.runOK(t, "del", "service")
	k.runOK(t, "del", "later")
	k.runOK(t, "del", "service")
	if before, after := k.runOK(t, "range", "-o", "table"), restored.runOK(t, "range", "-o", "table"); before != after {
		t.Errorf("the restored cluster has\n%s\nand the old one\n%s", after, before)
	}
	oldRevision := jsonNumber(t, k.runJSON(t, "put", "next", "1")["revision"])
	if revision := jsonNumber(t, restored.runJSON(t, "put", "next", "1")["revision"]); revision <= oldRevision {
		t.Errorf("the restored cluster has revision %d after a put, and the old one had %d", revision, oldRevision)
	}
	restored.runCheck(t, "consistency").wantStatus(t, statusOK)

	restored.runOK(t, "etcd", "create", "events", "--shard", "1") // Kubernetes API servers need it immediately
	if before, after := keyspaces(k), keyspaces(restored); after == before {
		t.Fatalf("both clusters have the keyspaces %q before they are restored", after)
	}
	if out := adminKvctl(t, fresh).runOK(t, "backup", "restore", dir, "--access"); strings.Contains(out, "the backup's policy was not restored") {
		t.Error(out)
	}
	before := keyspaces(k)
	if !strings.Contains(before, "events={etcd/events") {
		t.Errorf("the old cluster has the keyspaces %q", before)
	}
	wantEqual(t, "restored keyspaces", keyspaces(restored), before)
	wantEqual(t, "restored policy", restored.runJSON(t, "policy")["heal_after_ms"], "2220000")
	restored.env = append(restored.env, "KVCTL_TOKEN="+token)
	if out := restored.runOK(t, "whoami"); !strings.Contains(out, "root") {
		t.Errorf("with the old token, whoami prints %s", out)
	}

	drill := k.runJSON(t, "backup", "drill", dir)
	wantEqual(t, "keys of the drill", drill["keys"], "27")

	// A drill skips the keys that a restore skips.
	session, err := old.Client().Grant(t.Context(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"registration", fmt.Sprintf("election/%x", session)} {
		if _, err := old.Client().Put(t.Context(), key, nil, client.WithLease(session)); err != nil {
			t.Fatal(err)
		}
	}
	withSession := t.TempDir()
	k.runOK(t, "backup", "create", withSession)
	wantEqual(t, "keys that a drill skips", k.runJSON(t, "backup", "drill", withSession)["left_out"], "1")

	files, err := filepath.Glob(filepath.Join(dir, "*", "base", "*", "00000*.zst"))
	if err != nil || len(files) != 1 {
		t.Fatalf("%q, %v", files, err)
	}
	data, err := os.ReadFile(files[0])
	if err != nil {
		t.Fatal(err)
	}
	data[len(data)/2] ^= 1
	if err := os.WriteFile(files[0], data, 0o600); err != nil {
		t.Fatal(err)
	}
	k.run(t, "backup", "verify", dir).wantStatus(t, statusFailed, filepath.Base(files[0]))
}

// TestBackupFollow: "backup follow" allows to restore any time, even if it was killed and started again.
func TestBackupFollow(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	old := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	k := newKvctl(t, old.Endpoints()...)
	k.runOK(t, "put", "a", "1")

	// putAndAwait writes a key, and waits until the archive has this change.
	putAndAwait := func(key string) {
		t.Helper()
		written := jsonNumber(t, k.runJSON(t, "put", key, "x")["revision"])
		eventually(t, func() bool {
			list := k.run(t, "backup", "list", dir, "-o", "json")
			if list.status != statusOK {
				return false
			}
			var out struct {
				Backups []struct {
					To time.Time `json:"restorable_to"`
				}
			}
			if err := json.Unmarshal([]byte(list.stdout), &out); err != nil {
				t.Fatal(err)
			}
			return !out.Backups[0].To.Before(client.TimeOf(written).Truncate(time.Millisecond)) // the precision of the list
		})
	}

	for i := range 2 {
		follow := k.start(t, "backup", "follow", dir, "--every", "1s")
		putAndAwait(fmt.Sprint("seen", i))
		if err := follow.cmd.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		_ = follow.cmd.Wait()
		k.runOK(t, "put", fmt.Sprint("between", i), "y")
	}

	// Without a running follow, the nodes report the rising age of the backup.
	k.runUntilOK(t, "check", "health", "--max-backup-age", "1h")
	// On a busy host, a slow node can briefly be a second problem.
	hasOneProblem := func(maxAge string) func() bool {
		return func() bool {
			return strings.Contains(k.run(t, "check", "health", "--max-backup-age", maxAge, "-o", "json").stderr, " 1 problem")
		}
	}
	eventually(t, hasOneProblem("1ms"))
	_, metrics := fetchPage(t, old.Node(0).HTTPAddr, "/metrics")
	if !strings.Contains(metrics, fmt.Sprintf("kvd_backup_age_seconds{archive=%q,by=\"follow\"}", archive.GlobalName(dir))) {
		t.Error("the metrics lack the age of the backup")
	}
	k.runOK(t, "backup", "forget", dir)
	eventually(t, hasOneProblem("1h"))

	follow := k.start(t, "backup", "follow", dir, "--every", "1s")
	k.runOK(t, "put", "users/1", "ann")
	between := timeBetweenWrites()
	k.runOK(t, "del", "--prefix", "users/")
	putAndAwait("end")
	if err := follow.cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	wantEqual(t, "status after Ctrl-C", follow.awaitEnd(t).status, statusOK)
	wantEqual(t, "keys of a drill with all changes", k.runJSON(t, "backup", "drill", dir)["keys"], "6")
	wantEqual(t, "keys of a drill up to an earlier time", k.runJSON(t, "backup", "drill", dir, "--as-of", between)["keys"], "6")
	prefixOnly := k.runJSON(t, "backup", "restore", dir, "--prefix", "end", "--dry-run")
	wantEqual(t, "keys with a prefix that match the latest change", prefixOnly["same"], "1")
	k.run(t, "backup", "drill", dir, "--as-of", "100h").wantStatus(t, statusConditionFailed, "the closest restore point")

	fresh := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
	restored := newKvctl(t, fresh.Endpoints()...)
	restored.run(t, "backup", "restore", dir, "--as-of", "tomorrow").wantStatus(t, statusUsage, "expected a revision, a timestamp")
	restored.run(t, "backup", "restore", dir, "--as-of", "100h").wantStatus(t, statusConditionFailed, "the closest restore point")
	restored.runOK(t, "backup", "restore", dir, "--as-of", between)
	wantEqual(t, "keys at that time", restored.runOK(t, "range", "--keys-only"), "a\nbetween0\nbetween1\nseen0\nseen1\nusers/1\n")
}

// TestForgetBackup: "backup forget" works for the names of backups with and without a host.
func TestForgetBackup(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	k := newKvctl(t, c.Endpoints()...)
	for _, name := range []string{"/backups", archive.GlobalName("/backups")} {
		if err := c.Client().Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: name, Revision: 1}); err != nil {
			t.Fatal(err)
		}
		k.runOK(t, "backup", "forget", "/backups")
		if left, err := c.Client().Admin().Archives(t.Context()); err != nil || len(left) != 0 {
			t.Errorf("after backup forget, the nodes still have %[2]v for %[1]s, %[3]v", name, left, err)
		}
	}
}

// TestRestoreIsNoBackup: the note that a restore leaves in the new cluster does not count as a backup of that cluster.
func TestRestoreIsNoBackup(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	k := newKvctl(t, c.Endpoints()...)
	for _, name := range []string{client.RestoreNote + "old", "/backups"} {
		if err := c.Client().Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: name, Revision: 1}); err != nil {
			t.Fatal(err)
		}
	}
	_, metrics := fetchPage(t, c.Node(0).HTTPAddr, "/metrics")
	if strings.Contains(metrics, client.RestoreNote) || !strings.Contains(metrics, `kvd_backup_age_seconds{archive="/backups"`) {
		t.Error("the metrics lack the age of the backup, or have one for the restore")
	}
	k.runOK(t, "backup", "forget", "/backups")
	health := k.run(t, "check", "health", "--max-backup-age", "1h", "-o", "json")
	health.wantStatus(t, statusFailed)
	if !strings.Contains(health.stdout, "this cluster has no backup") {
		t.Errorf("check health prints %s", health.stdout)
	}
}

// timeBetweenWrites returns a time after all writes so far, and before the next ones.
func timeBetweenWrites() string {
	const pause = 10 * time.Millisecond // kvctl takes times in milliseconds
	time.Sleep(pause)
	defer time.Sleep(pause)
	return time.Now().UTC().Format("2006-01-02T15:04:05.000Z07:00")
}

// jsonNumber returns a number in decoded JSON.
func jsonNumber(t *testing.T, v any) uint64 {
	t.Helper()
	n, err := strconv.ParseUint(fmt.Sprint(v), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}
