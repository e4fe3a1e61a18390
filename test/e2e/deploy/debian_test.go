//go:build deploy

package deploy

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

// machine is a small Debian that runs systemd in a container.
type machine struct{ environment }

const machineName = "kvd-deploy-test-debian"

// newMachine starts a machine, and returns its root directory on the host.
func newMachine(t *testing.T) (m *machine, rootDir string) {
	t.Helper()
	m = &machine{podmanEnvironment(t)}
	rootDir = filepath.Join(t.TempDir(), "debian")
	m.run(t, "debootstrap", "--variant=minbase", "--include=systemd", "bookworm", rootDir)
	remove := func() { m.run(t, "podman", "rm", "--force", "--ignore", "--time", "0", machineName) }
	remove()
	t.Cleanup(remove)
	// systemd needs this capability to make the file system read-only for a service.
	m.run(t, "podman", "run", "--detach", "--name", machineName, "--network", "none", "--systemd", "always", "--cap-add", "SYS_ADMIN",
		"--rootfs", rootDir, "/lib/systemd/systemd")
	m.runUntilOK(t, "podman", "exec", machineName, "systemctl", "is-system-running")
	return m, rootDir
}

// exec runs a program on the machine, which has to succeed, and returns its stdout.
func (m *machine) exec(t *testing.T, args ...string) string {
	t.Helper()
	return m.run(t, "podman", append([]string{"exec", machineName}, args...)...)
}

// kvctl calls kvctl on the machine until it succeeds.
func (m *machine) kvctl(t *testing.T, args ...string) string {
	t.Helper()
	return m.runUntilOK(t, "podman", append([]string{"exec", machineName, "kvctl"}, args...)...)
}

// buildDist builds the archive and the Debian package for this system, and returns their checksums.
func buildDist(t *testing.T, dir string) string {
	t.Helper()
	environment{env: []string{"DIST=" + dir}}.run(t, "make", "dist", "VERSION=v1.2.3", "TARGETS=linux/"+runtime.GOARCH)
	sums, err := os.ReadFile(filepath.Join(dir, "SHA256SUMS"))
	if err != nil {
		t.Fatal(err)
	}
	return string(sums)
}

// TestDebianPackage: two builds are equal, byte for byte. The installed package starts no node that is not configured. It
// runs as a service with few privileges, makes backups, can be upgraded, and can be secured. Purging it keeps the data.
func TestDebianPackage(t *testing.T) {
	dist := t.TempDir()
	sums := buildDist(t, dist)
	if rebuilt := buildDist(t, dist); rebuilt != sums {
		t.Errorf("two builds differ:\n%s%s", sums, rebuilt)
	}

	m, rootDir := newMachine(t)
	text, err := os.ReadFile(filepath.Join(dist, "kvd_1.2.3_"+runtime.GOARCH+".deb"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(rootDir, "kvd.deb"), text, 0o600); err != nil {
		t.Fatal(err)
	}

	m.exec(t, "dpkg", "--install", "/kvd.deb")
	for _, file := range []string{
		"doc/kvd/README.md", "doc/kvd/docs/operations/upgrades.md", "man/man1/kvd-start.1.gz", "man/man1/kvctl.1.gz",
		"bash-completion/completions/kvctl", "zsh/vendor-completions/_kvd", "fish/vendor_completions.d/kvctl.fish",
	} {
		m.exec(t, "test", "-s", "/usr/share/"+file)
	}
	for _, binary := range []string{"kvd", "kvctl"} {
		if got := m.exec(t, binary, "version"); !strings.HasPrefix(got, binary+" v1.2.3 ") {
			t.Errorf("%s version = %q, want the version passed to make", binary, got)
		}
		if got := m.exec(t, binary, "version"); !strings.Contains(got, "\ncommit=") {
			t.Errorf("%s version = %q, want a commit", binary, got)
		}
	}
	out := m.exec(t, "systemd-analyze", "verify", "kvd.service", "kvd-backup.service", "kvd-backup-check.service", "kvd-backup-check.timer", "kvd-mirror.service")
	if out != "" {
		t.Errorf("systemd-analyze reports about the units:\n%s", out)
	}

	m.exec(t, "systemctl", "enable", "--now", "kvd")
	m.runUntilOK(t, "podman", "exec", machineName, "sh", "-c", "systemctl is-failed kvd && journalctl -u kvd | grep 'has not been configured'")
	if got := m.exec(t, "ls", "/var/lib/kvd"); got != "" {
		t.Errorf("the node without a configuration has created %q", got)
	}

	m.exec(t, "sed", "-i.packaged", "s/^#name/name/", "/etc/kvd/kvd.yaml")
	m.exec(t, "systemctl", "start", "kvd")
	m.kvctl(t, "put", "greeting", "hello")
	m.checkConfined(t)
	m.exec(t, "systemctl", "enable", "--now", "kvd-backup", "kvd-backup-check.timer")
	m.kvctl(t, "backup", "list", "/var/lib/kvd-backup")
	m.exec(t, "systemctl", "start", "kvd-backup-check")

	// A node of the previous release may have run with the file as packaged.
	m.exec(t, "mv", "/etc/kvd/kvd.yaml.packaged", "/etc/kvd/kvd.yaml")
	m.exec(t, "dpkg", "--install", "/kvd.deb")
	m.exec(t, "systemctl", "restart", "kvd")
	if got := m.kvctl(t, "get", "greeting"); got != "hello" {
		t.Errorf("after an upgrade, the greeting is %q", got)
	}
	m.bootstrapSecurely(t)

	m.exec(t, "dpkg", "--purge", "kvd")
	if left := m.exec(t, "ls", "/var/lib/kvd"); !strings.Contains(left, "node.json") {
		t.Errorf("after the purge, the data directory has only %q", left)
	}
}

// bootstrapSecurely replaces the node with one that has TLS and users, with the commands in the comments of its settings file.
func (m *machine) bootstrapSecurely(t *testing.T) {
	t.Helper()
	settings, steps := m.exec(t, "cat", "/etc/kvd/kvd.yaml"), ""
	for line := range strings.Lines(settings) {
		if command, ok := strings.CutPrefix(line, "#   "); ok {
			steps += command
		}
	}
	m.exec(t, "sh", "-ec", steps)
	m.exec(t, "sed", "-i", "s/^#cluster-key-file/cluster-key-file/", "/etc/kvd/kvd.yaml")
	m.exec(t, "sh", "-ec", "systemctl stop kvd; rm -r /var/lib/kvd; systemctl start kvd")
	m.kvctl(t, "--ca", "/etc/kvd/cluster.crt", "--token-file", "/etc/kvd/admin.token", "put", "greeting", "hello")
	m.checkDenied(t, "podman", "exec", machineName, "kvctl", "--ca", "/etc/kvd/cluster.crt", "get", "greeting")
}

// checkConfined checks that the service has its own user and no capabilities, and can only write to its data.
func (m *machine) checkConfined(t *testing.T) {
	t.Helper()
	proc := "/proc/" + m.exec(t, "systemctl", "show", "--property", "MainPID", "--value", "kvd")
	if owner := m.exec(t, "stat", "--format", "%U", proc); owner != "kvd" {
		t.Errorf("the service runs as %s", owner)
	}
	if status := m.exec(t, "cat", proc+"/status"); !strings.Contains(status, "CapBnd:\t0000000000000000") || !strings.Contains(status, "Seccomp:\t2") {
		t.Errorf("the service has too many privileges:\n%s", status)
	}
	writable := make(map[string]bool)
	for line := range strings.Lines(m.exec(t, "cat", proc+"/mounts")) {
		f := strings.Fields(line)
		writable[f[1]] = strings.HasPrefix(f[3], "rw")
	}
	if writable["/"] || !writable["/var/lib/kvd"] {
		t.Errorf("the service can write to %v", writable)
	}
}
