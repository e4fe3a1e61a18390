package inmemory

import (
	"net"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"
)

func TestMain(m *testing.M) { os.Exit(Run(m)) }

// TestHeapIsLimited: Run limits the heap, unless GOMEMLIMIT does.
func TestHeapIsLimited(t *testing.T) {
	if os.Getenv("GOMEMLIMIT") != "" {
		t.Skip("GOMEMLIMIT takes precedence")
	}
	if got := debug.SetMemoryLimit(-1); got != heapLimit {
		t.Errorf("got a heap limit of %d bytes, want %d", got, int64(heapLimit))
	}
}

// TestSocketFitsIntoTempDir: a test with a long name can open a Unix socket, whatever the temporary directory was.
func TestSocketFitsIntoTempDir(t *testing.T) {
	long := filepath.Join(t.TempDir(), strings.Repeat("x", 49))
	if err := os.Mkdir(long, 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("TMPDIR", long)
	ShortenTempDir()

	t.Run(strings.Repeat("name", 20), func(t *testing.T) {
		l, err := net.Listen("unix", filepath.Join(t.TempDir(), "admin.sock"))
		if err != nil {
			t.Fatal(err)
		}
		l.Close()
	})
}
