package cluster

import (
	"archive/zip"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/checkout"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/parallel"
)

// build describes programs that are built from one commit.
type build struct {
	tag      string
	programs []string // package paths below the module
	commit   string   // empty: the working tree

	once sync.Once // runs the build, which sets the fields below
	path string    // directory with the programs
	err  error
}

// Each build has only the programs that its tests need, because linking one takes seconds.
var (
	shippedBuild       = &build{programs: []string{"cmd/kvd", "cmd/kvctl"}}
	faultsBuild        = &build{tag: faultsTag, programs: []string{"cmd/kvd"}}
	latestShippedBuild = &build{programs: shippedBuild.programs, commit: release.Previous.Commit}
	latestFaultsBuild  = &build{tag: faultsTag, programs: []string{"cmd/kvd", "test/e2e/faults/recipeclient"}, commit: release.Previous.Commit}
)

// buildDirs has the directories of all builds, which Run deletes.
var (
	buildDirsMu sync.Mutex
	buildDirs   []string
)

// Environment variables of scripts/cover.sh: the packages whose coverage is measured, and the directory for the counters.
const (
	coverPackagesEnv = "COVER_PACKAGES"
	coverDirEnv      = "COVER_DIR"
)

// ensureBuilt returns the directory with the programs. They are built once per test process, at the same time as those
// of other builds.
func (b *build) ensureBuilt() (string, error) {
	checkout.Track()
	b.once.Do(func() { b.path, b.err = b.run() })
	return b.path, b.err
}

// run builds the programs in a new directory, and returns its path.
func (b *build) run() (string, error) {
	dir, err := os.MkdirTemp("", "kvd-test-bin-")
	if err != nil {
		return "", fmt.Errorf("make directory of programs: %w", err)
	}
	buildDirsMu.Lock()
	buildDirs = append(buildDirs, dir)
	buildDirsMu.Unlock()

	// Only the test's own timeout limits a build, which can take very long on a busy host.
	ctx := context.Background()
	// Build in the main module's directory. A test with its own module would select other versions of the dependencies.
	source, err := run(ctx, "", "go", "list", "-m", "-f", "{{.Dir}}", "github.com/kvd-io/kvd")
	if err != nil {
		return "", err
	}

	tags := b.tag
	if invariant.Enabled {
		tags += ",invariants"
	}

	// Without debug information, the linker is faster. The commit is made up, so that it does not depend on the checkout.
	const ldflags = "-ldflags=-w -X github.com/kvd-io/kvd/internal/release.linkedCommit=0123abc"
	args := []string{"build", "-tags", tags, ldflags, "-o", dir + string(filepath.Separator)}
	if b.commit != "" {
		source = filepath.Join(dir, "source")
		if err := checkOut(ctx, b.commit, source); err != nil {
			return "", err
		}
		// With -trimpath, the result does not depend on the temporary directory, so Go can use its cache.
		args = append(args, "-trimpath")
	} else if packages := os.Getenv(coverPackagesEnv); packages != "" {
		args = append(args, "-coverpkg", packages)
	}
	for _, name := range b.programs {
		args = append(args, "github.com/kvd-io/kvd/"+name)
	}

	if _, err := run(ctx, source, "go", args...); err != nil {
		return "", err
	}
	return dir, nil
}

// checkOut writes the files of a commit into a new directory.
func checkOut(ctx context.Context, commit, dir string) error {
	root, err := run(ctx, "", "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return err
	}

	archive := dir + ".zip"
	if _, err := run(ctx, root, "git", "archive", "--output", archive, commit); err != nil {
		return fmt.Errorf("the released commit %s is needed to test upgrades: clone the repository with its history: %w", commit, err)
	}
	files, err := zip.OpenReader(archive)
	if err != nil {
		return fmt.Errorf("read commit %s: %w", commit, err)
	}
	if err := errors.Join(os.CopyFS(dir, files), files.Close()); err != nil {
		return fmt.Errorf("check out commit %s: %w", commit, err)
	}
	return nil
}

// run runs a program in a directory, and returns its output.
func run(ctx context.Context, dir, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	// Build as for a release. Otherwise "make race", which needs cgo, would compile the release again.
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0")
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%v: %w\n%s", cmd, err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// Build returns the path of a kvd that is built from the working tree, once per test process. kvctl is in the same
// directory. Run deletes both.
func Build(t testing.TB) string { t.Helper(); return shippedBuild.kvdPath(t) }

// BuildLatest returns the path of the kvd of release.Previous. Its kvctl is in the same directory.
func BuildLatest(t testing.TB) string { t.Helper(); return latestShippedBuild.kvdPath(t) }

// BuildLatestKvctl returns the path of the kvctl of release.Previous.
func BuildLatestKvctl(t testing.TB) string {
	t.Helper()
	return filepath.Join(filepath.Dir(BuildLatest(t)), "kvctl")
}

// LatestSource returns a checkout of release.Previous.
func LatestSource(t testing.TB) string {
	t.Helper()
	return filepath.Join(filepath.Dir(BuildLatest(t)), "source")
}

// BuildLatestWithFaults returns the path of the kvd of release.Previous, which is built with support for faults. In the same
// directory is test/e2e/faults/recipeclient with the release's client library.
func BuildLatestWithFaults(t testing.TB) string { t.Helper(); return latestFaultsBuild.kvdPath(t) }

// BuildAsReleased returns the path of the unmodified kvd of one of release.All. Its kvctl is in the same directory. Each
// call builds them again.
func BuildAsReleased(t testing.TB, commit string) string {
	t.Helper()
	return (&build{programs: shippedBuild.programs, commit: commit}).kvdPath(t)
}

func (b *build) kvdPath(t testing.TB) string {
	t.Helper()
	dir, err := b.ensureBuilt()
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, "kvd")
}

// Run runs the tests of a package, and deletes the programs that Build has built. Call it in TestMain. Tests of
// clusters mostly wait, so two of them run at a time per processor, unless -parallel says otherwise.
func Run(m *testing.M) int {
	parallel.SetDefault(2)
	inmemory.ShortenTempDir() // nodes have a socket in their data directory
	for _, s := range []os.Signal{os.Interrupt, syscall.SIGHUP} {
		if signal.Ignored(s) { // after nohup, for example. The programs under test would inherit this, and not end on the signal
			signal.Notify(make(chan os.Signal, 1), s)
		}
	}
	// The go command points GOCOVERDIR to a temporary directory, where the counters of child processes would be lost.
	if dir := os.Getenv(coverDirEnv); dir != "" {
		if err := os.Setenv("GOCOVERDIR", dir); err != nil {
			panic(err) // the name is valid
		}
	}
	code := m.Run()
	for _, dir := range buildDirs {
		_ = os.RemoveAll(dir) // the directory is temporary, so an error does not matter
	}
	return code
}
