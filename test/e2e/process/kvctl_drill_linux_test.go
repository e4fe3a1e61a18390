package process

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// slowFile is a file of an archive that was replaced by a named pipe, so that readers wait for the test.
type slowFile struct {
	path    string
	content []byte
}

// newSlowFile replaces the only file that matches the pattern.
func newSlowFile(t *testing.T, pattern string) *slowFile {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) != 1 {
		t.Fatalf("%s: %q, %v", pattern, files, err)
	}
	content, err := os.ReadFile(files[0])
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(files[0]); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mkfifo(files[0], 0o600); err != nil {
		t.Fatal(err)
	}
	return &slowFile{files[0], content}
}

// awaitReader waits until a process opens the file. The process gets the content when the returned function is called.
func (f *slowFile) awaitReader(t *testing.T) (send func()) {
	t.Helper()
	pipe, err := os.OpenFile(f.path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	// Keep a reference to the pipe until the end of the test. Otherwise the garbage collector closes it, and the reader
	// sees an empty file.
	t.Cleanup(func() { _ = pipe.Close() })
	return func() {
		t.Helper()
		if _, err := pipe.Write(f.content); err != nil {
			t.Error(err)
		}
		if err := pipe.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestKilledDrill: other users cannot read the data that a drill restores, because its node requires TLS and a login. When
// the drill is killed, its node ends, and its files are deleted. This works even if TMPDIR is longer than the path of a
// socket may be.
func TestKilledDrill(t *testing.T) {
	t.Parallel()
	dir, tmp := filepath.Join(t.TempDir(), "backups"), filepath.Join(t.TempDir(), strings.Repeat("x", 100))
	if err := os.Mkdir(tmp, 0o700); err != nil {
		t.Fatal(err)
	}
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1}).Endpoints()...)
	k.env = append(k.env, "TMPDIR="+tmp)
	k.runOK(t, "put", "a", "1")
	k.runOK(t, "backup", "create", dir)
	part := newSlowFile(t, filepath.Join(dir, "*", "base", "*", "00000.zst"))

	drill := k.start(t, "backup", "drill", dir)
	part.awaitReader(t)() // the drill first verifies the backup
	var logs []string
	var addr [][]byte
	eventually(t, func() bool {
		logs, _ = filepath.Glob(filepath.Join(tmp, "*", "log"))
		if len(logs) != 1 {
			return false
		}
		log, _ := os.ReadFile(logs[0])
		addr = regexp.MustCompile(`client=(127\.0\.0\.1:\d+)`).FindSubmatch(log)
		return addr != nil
	})
	part.awaitReader(t) // now it restores the backup
	other := newKvctl(t, string(addr[1]))
	other.run(t, "range").wantStatus(t, statusFailed, "--ca")
	other.run(t, "range", "--ca", filepath.Join(filepath.Dir(logs[0]), "cluster.crt")).wantStatus(t, statusFailed, "requires authentication")

	children := childrenOf(t, drill.cmd.Process.Pid)
	if len(children) != 2 {
		t.Errorf("the drill has the child processes %q, want two", children)
	}
	socket := ""
	for _, child := range children {
		command, _ := os.ReadFile(fmt.Sprintf("/proc/%s/cmdline", child))
		if _, after, ok := strings.Cut(string(command), "--admin-socket\x00"); ok {
			socket, _, _ = strings.Cut(after, "\x00")
		}
	}
	if info, err := os.Stat(filepath.Dir(socket)); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the directory of the socket %q: %v, %v", socket, info, err)
	}

	drill.signal(t, os.Kill)
	wantEqual(t, "status of the drill", drill.awaitEnd(t).status, statusKilled)
	if left, err := os.ReadDir(tmp); err != nil || len(left) > 0 {
		t.Errorf("the drill has left %v, %v", left, err)
	}
	if _, err := os.Stat(filepath.Dir(socket)); !os.IsNotExist(err) {
		t.Errorf("the directory of the socket still exists: %v", err)
	}
	for _, child := range children {
		eventually(t, func() bool {
			command, _ := os.ReadFile(fmt.Sprintf("/proc/%s/cmdline", child)) // empty once it has ended
			return len(command) == 0
		})
	}
}

// childrenOf returns the ids of the child processes of a process.
func childrenOf(t *testing.T, pid int) (pids []string) {
	t.Helper()
	files, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		data, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		pids = append(pids, strings.Fields(string(data))...)
	}
	return pids
}

// TestRestoreDuringCompact: while a restore waits for a slow archive, the cluster compacts its history. The restore still
// compares the backup with the keys that the cluster had at the start.
func TestRestoreDuringCompact(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	k := newKvctl(t, cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2}).Endpoints()...)
	const keys = 60
	var lines strings.Builder
	lines.WriteString("key,value\n")
	for i := range keys { // more data than kvctl reads ahead
		fmt.Fprintf(&lines, "big/%02d,%s\n", i, strings.Repeat("x", 500_000))
	}
	k.runWithStdin(t, strings.NewReader(lines.String()), "import", "-").wantStatus(t, statusOK)
	k.runOK(t, "backup", "create", dir)

	part := newSlowFile(t, filepath.Join(dir, "*", "base", "*", "00000.zst"))
	restore := k.start(t, "backup", "restore", dir, "--prefix", "big/", "--dry-run", "-o", "json")
	send := part.awaitReader(t)
	k.runOK(t, "put", "big/58", "changed")
	k.runOK(t, "compact")
	send()

	a := restore.awaitEnd(t)
	a.wantStatus(t, statusOK)
	wantEqual(t, "unchanged keys", decodeObject(t, a.stdout)["same"], keys)
}
