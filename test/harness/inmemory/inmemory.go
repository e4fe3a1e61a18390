// Package inmemory runs tests on a file system in memory. On a real disk, syncs would take most of the time, and virtual
// time cannot pass during a sync. The files keep everything that was written, whether synced or not: a crash in these tests
// ends only the process. Package disk has disks that lose their power.
//
// This package is not a stable API; see docs/internals/formats.md.
package inmemory

import (
	"os"
	"runtime/debug"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// dir is where Linux has a file system in memory.
const dir = "/dev/shm"

// minFree is the space that the tests of several packages need at a time. Containers often have only 64 MiB in memory. Then
// the tests use the disk.
const minFree = 1 << 30

// gcPercent makes garbage collection rare. The tests need little memory, and get a quarter faster.
const gcPercent = 800

// heapLimit keeps three test processes within 4 GiB together, although gcPercent lets a heap grow to nine times its live size.
const heapLimit = 1 << 30

// maxTempDirLength leaves room for a test's name and a Unix socket, whose whole path is limited to 103 bytes on macOS.
// The default directory there has 49.
const maxTempDirLength = 20

// hasSpace reports whether there is a file system in memory with enough space, and TMPDIR does not name another place.
func hasSpace() bool {
	free, _, known := vfs.Space(vfs.OS, dir)
	return os.Getenv("TMPDIR") == "" && known && free >= minFree
}

// Run runs the tests of a package with their temporary directories in memory. Call it in TestMain. It keeps GOGC and
// GOMEMLIMIT if they are set, and TMPDIR if it is set and short enough.
func Run(m *testing.M) int {
	if hasSpace() {
		setTempDir(dir)
	}
	ShortenTempDir()

	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(heapLimit)
	}
	return m.Run()
}

// ShortenTempDir makes the process use /tmp if the path of its temporary directory is too long for Unix sockets.
func ShortenTempDir() {
	if len(os.TempDir()) > maxTempDirLength {
		setTempDir("/tmp")
	}
}

func setTempDir(path string) {
	if err := os.Setenv("TMPDIR", path); err != nil {
		panic(err) // neither name nor value has a zero byte
	}
}

// TempDir returns a temporary directory in memory for a single test. The system may not allow running programs from
// there.
func TempDir(t *testing.T) string {
	t.Helper()
	if !hasSpace() {
		return t.TempDir()
	}
	testDir, err := os.MkdirTemp(dir, "kvd-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(testDir) })
	return testDir
}
