package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// statusKilled is the exit status of a process that was ended by a signal.
const statusKilled = -1

// runWithKills runs kvctl repeatedly, and kills it a bit later each time, until it ends by itself. It calls afterKill after
// each kill.
func (k *kvctl) runWithKills(t *testing.T, step time.Duration, afterKill func(), args ...string) kvctlResult {
	t.Helper()
	for after := step; ; after += step {
		r := k.start(t, args...)
		kill := time.AfterFunc(after, func() { _ = r.cmd.Process.Kill() })
		a := r.awaitEnd(t)
		kill.Stop()
		if a.status != statusKilled {
			t.Logf("kvctl %q ends by itself after %d kills", args, after/step-1)
			return a
		}
		afterKill()
	}
}

// TestKilledBackups: if kvctl is killed during a backup or a restore, the same command continues, and the result is complete.
func TestKilledBackups(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	old := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
	k := newKvctl(t, old.Endpoints()...)
	var lines strings.Builder
	lines.WriteString("key,value\n")
	for i := range 4000 {
		fmt.Fprintf(&lines, "key%d,%s\n", i, strings.Repeat(fmt.Sprint(i, " "), 30))
	}
	k.runWithStdin(t, strings.NewReader(lines.String()), "import", "-").wantStatus(t, statusOK)

	const steps = 12
	began := time.Now()
	k.runOK(t, "backup", "create", dir+"-whole")
	step := time.Since(began) / steps
	k.runWithKills(t, step, func() {
		a := k.run(t, "backup", "verify", dir)
		if a.status != statusOK && !strings.Contains(a.stderr, "no backup") && !strings.Contains(a.stderr, "no such file") {
			t.Errorf("backup verify after a kill: %+v", a)
		}
	}, "backup", "create", dir).wantStatus(t, statusOK)
	k.runOK(t, "backup", "verify", dir)

	fresh := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 4})
	restored := newKvctl(t, fresh.Endpoints()...)
	a := restored.runWithKills(t, step, func() {}, "backup", "restore", dir)
	if a.status != statusConditionFailed { // a kill after the last step: the cluster is no longer empty
		a.wantStatus(t, statusOK)
	}
	if before, after := k.runOK(t, "range", "-o", "table"), restored.runOK(t, "range", "-o", "table"); before != after {
		t.Errorf("the restored cluster has %d bytes of keys, and the old one %d", len(after), len(before))
	}
	restored.runOK(t, "put", "next", "1")
}

// TestKilledFollow: "backup follow" is killed repeatedly, at different steps of its work. The archive still has all
// changes, including those made between two runs.
func TestKilledFollow(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	old := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
	k := newKvctl(t, old.Endpoints()...)
	follow := func() *kvctlProcess { return k.start(t, "backup", "follow", dir, "--every", "100ms") }

	const kills, step = 10, 60 * time.Millisecond
	for i := range kills {
		f := follow()
		for n := range 3 {
			time.Sleep(time.Duration(i+1) * step / 3)
			k.runOK(t, "put", fmt.Sprint("key", (i+n)%7), fmt.Sprint(i, n))
		}
		k.runOK(t, "del", fmt.Sprint("key", i%7))
		if err := f.cmd.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		f.awaitEnd(t)
	}

	between, want := timeBetweenWrites(), k.runOK(t, "range", "-o", "table")
	k.runOK(t, "put", "later", "x")
	f := follow()
	fresh := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	restored := newKvctl(t, fresh.Endpoints()...)
	eventually(t, func() bool { return restored.run(t, "backup", "restore", dir, "--as-of", between).status == statusOK })
	f.signal(t, os.Interrupt)
	wantEqual(t, "whether follow reports a gap", strings.Contains(f.awaitEnd(t).stderr, "cannot be restored"), false)
	wantEqual(t, "restored keys", restored.runOK(t, "range", "-o", "table"), want)
}

// TestCorruptBackup: if a file of an archive is corrupt, the commands that need it name this file.
func TestCorruptBackup(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "put", "a", "1")
	k.runOK(t, "backup", "create", dir)
	files, err := filepath.Glob(filepath.Join(dir, "*", "base", "*", "*"))
	if err != nil || len(files) != 3 {
		t.Fatalf("%q, %v", files, err)
	}

	fresh := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	restored := newKvctl(t, fresh.Endpoints()...)
	for _, file := range files {
		intact, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, intact[:len(intact)/2], 0o600); err != nil {
			t.Fatal(err)
		}

		k.run(t, "backup", "verify", dir).wantStatus(t, statusFailed, filepath.Base(file))
		restore := []string{"backup", "restore", dir}
		if filepath.Base(file) == "access.json" {
			restore = append(restore, "--access")
		}
		restored.run(t, restore...).wantStatus(t, statusFailed, filepath.Base(file))
		if err := os.WriteFile(file, intact, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	restored.runOK(t, "backup", "restore", dir)
	wantEqual(t, "restored key", restored.runOK(t, "get", "a"), "1")
}
