//go:build deploy

package deploy

import (
	"os"
	"strings"
	"testing"
	"time"
)

// TestBackupInContainer: the image has all files that kvctl needs: a directory for drills, the CAs of public servers, and
// time zones.
func TestBackupInContainer(t *testing.T) {
	buildImage(t)
	const name = "kvd-deploy-test-image"
	p := podmanEnvironment(t)
	remove := func() { p.run(t, "podman", "rm", "--force", "--ignore", "--volumes", "--time", "0", name) }
	remove()
	t.Cleanup(remove)
	p.run(t, "podman", "run", "--detach", "--name", name, "--network", "none", image)
	kvctl := func(args ...string) []string {
		return append([]string{"exec", "--env", "TZ=Asia/Tokyo", name, "kvctl"}, args...)
	}
	p.runUntilOK(t, "podman", kvctl("put", "greeting", "hello")...)
	p.run(t, "podman", kvctl("backup", "create", "/var/lib/kvd/backup")...)
	p.run(t, "podman", kvctl("backup", "drill", "/var/lib/kvd/backup")...)
	p.run(t, "podman", kvctl("cert", "show", "/etc/ssl/certs/ca-certificates.crt")...)

	// This is an hour ago in Tokyo. Read as UTC, it would be in the future.
	hourAgo := time.Now().UTC().Add(8 * time.Hour).Format("2006-01-02 15:04")
	p.run(t, "podman", kvctl("backup", "restore", "--from-history", hourAgo, "--prefix", "greeting", "--dry-run")...)
}

// TestImageReportsCommit: an image that is built from a clone knows its commit without a build argument.
func TestImageReportsCommit(t *testing.T) {
	if _, err := os.Stat("../../../.git/HEAD"); err != nil {
		t.Skipf("not a clone: %v", err)
	}
	buildImage(t)
	p := podmanEnvironment(t)
	want := "commit=" + strings.TrimSpace(p.run(t, "git", "rev-parse", "HEAD"))
	if got := p.run(t, "podman", "run", "--rm", "--network", "none", image, "version"); !strings.Contains(got, want) {
		t.Errorf("got %q, want %q in it", got, want)
	}
}
