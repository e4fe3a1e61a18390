package fsync

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
	"testing"
)

// TestSyncIfSupported: SyncIfSupported ignores that a file system does not support sync, but returns the errors of a
// failing disk.
func TestSyncIfSupported(t *testing.T) {
	dir, err := os.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	if err := SyncIfSupported(dir); err != nil {
		t.Error(err)
	}

	for errno, ignored := range map[syscall.Errno]bool{syscall.EINVAL: true, syscall.ENOTSUP: true, syscall.EIO: false, syscall.ENOSPC: false} {
		err := &fs.PathError{Op: "sync", Path: "/share", Err: errno}
		if got := ignoreUnsupported(err); (got == nil) != ignored || (!ignored && !errors.Is(got, errno)) {
			t.Errorf("%v: %v", errno, got)
		}
	}
}
