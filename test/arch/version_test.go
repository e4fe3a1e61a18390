package arch

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/checkout"
)

// TestVersionsAgree: the chart, the manifests, the image, the packages and the manual have the version in the source.
func TestVersionsAgree(t *testing.T) {
	const image = `/kvd:([^"\s]+)`
	for file, pattern := range map[string]string{
		"deploy/helm/kvd/Chart.yaml":     `(?m)^(?:version|appVersion): (.*)`,
		"deploy/kubernetes/kvd.yaml":     image,
		"deploy/kubernetes/backup.yaml":  image,
		"deploy/kubernetes/secret.yaml":  image,
		"deploy/kubernetes/mirror.yaml":  image,
		"deploy/Containerfile":           `ARG VERSION=(.*)`,
		"docs/operations/deployment.md":  `kvd[_:](\d[\d.]+)`,
		"docs/operations/kubernetes.md":  `kvd:(\d[\d.]+)`,
		"client/python/build_backend.py": `VERSION = "(.*)"`,
		"client/typescript/package.json": `"version": "(.*)"`,
		"docs/operations/monitoring.md":  `(\d+\.\d+\.\d+) +ready`,
		"docs/internals/formats.md":      `\| current \| (\S+) \|`,
	} {
		text, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Fatal(err)
		}

		matches := regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1)
		if len(matches) == 0 {
			t.Errorf("%s has no version that matches %s", file, pattern)
		}
		for _, m := range matches {
			if m[1] != release.Version {
				t.Errorf("%s has version %s, want %s", file, m[1], release.Version)
			}
		}
	}

	out := commandOutput(t, "-u", "VERSION", "make", "-n", "dist")
	if want := "VERSION=" + release.Version + " "; !strings.Contains(out, want) {
		t.Errorf("make -n dist: got %q, want %q", out, want)
	}
}

// TestBuildsLinkCommit: make and the image pass the commit to the linker, so that it does not depend on -buildvcs.
func TestBuildsLinkCommit(t *testing.T) {
	const flag = "-X " + modulePrefix + "internal/release.linkedCommit="
	for _, target := range []string{"build", "dist"} {
		if out := commandOutput(t, "make", "-n", target, "COMMIT=abc"); !strings.Contains(out, flag+"abc") {
			t.Errorf("make -n %s: got %q, want %q", target, out, flag+"abc")
		}
	}

	text, err := os.ReadFile("../../deploy/Containerfile")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), flag) {
		t.Errorf("deploy/Containerfile lacks %q", flag)
	}
}

// TestCommitScript: scripts/commit.sh finds the commit of a clone and of an image's build context, and none in an archive.
func TestCommitScript(t *testing.T) {
	script, err := filepath.Abs("../../scripts/commit.sh")
	if err != nil {
		t.Fatal(err)
	}
	const clone = `mkdir scripts; cp "$0" scripts; git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a`
	const keepOnlyRefs = "rm -r .git/objects .git/index .git/config"

	for _, c := range []struct{ name, prepare, want string }{
		{"clone", ":", "HASH"},
		{"changed clone", "touch new", "HASH-dirty"},
		{"worktree", "git worktree add -q other; cd other", "HASH"},
		{"image", keepOnlyRefs, "HASH"},
		{"image with packed refs", "git pack-refs --all; " + keepOnlyRefs, "HASH"},
		{"image of a tag", "git checkout -q --detach; " + keepOnlyRefs, "HASH"},
		{"archive", "rm -r .git", ""},
		{"archive in another repository", "mkdir kvd; cp -r scripts kvd; cd kvd", ""},
	} {
		checkout.Track()
		cmd := exec.CommandContext(t.Context(), "sh", "-ec", clone+"; git rev-parse HEAD; "+c.prepare+"; scripts/commit.sh", script)
		cmd.Dir = t.TempDir()
		// Keep out the user's configuration, and the GIT_DIR of a hook.
		cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "GIT_CONFIG_NOSYSTEM=1"}
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", c.name, err, out)
		}

		hash, got, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
		if want := strings.Replace(c.want, "HASH", hash, 1); got != want {
			t.Errorf("%s: got %q, want %q", c.name, got, want)
		}
	}
}

// TestPreviousReleaseAgrees: the feature levels, the chart and the table of formats follow the table of releases.
func TestPreviousReleaseAgrees(t *testing.T) {
	if level.Oldest != release.Previous.Level {
		t.Errorf("level.Oldest is %d, want %d, the level of release %s", level.Oldest, release.Previous.Level, release.Previous)
	}
	// Nodes and clients tell the previous release from this one by its level.
	if level.Newest != level.Oldest+1 {
		t.Errorf("level.Newest is %d, want %d", level.Newest, level.Oldest+1)
	}

	wantText := func(file, want string) {
		text, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(string(text), want) {
			t.Errorf("%s lacks %s", file, want)
		}
	}
	wantText("deploy/helm/kvd/templates/_helpers.tpl", fmt.Sprintf(`"kvd.previousRelease" -}}%s{{`, release.Previous))
	for _, r := range release.All {
		wantText("docs/internals/formats.md", fmt.Sprintf("| %s | %s | %d |", r.Commit, r.Version, r.Level))
	}
}
