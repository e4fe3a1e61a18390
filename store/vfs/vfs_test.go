package vfs

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestSyncDirUnsupported: if a file system does not support syncing directories, that is not an error.
func TestSyncDirUnsupported(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("needs /proc, which has no sync")
	}
	if err := OS.SyncDir("/proc/self"); err != nil {
		t.Error(err)
	}
}

// TestOutOfDescriptors: if all file descriptors are in use, opening a file waits until one is free.
func TestOutOfDescriptors(t *testing.T) {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	var others []*os.File
	defer func() {
		for _, f := range others {
			f.Close()
		}
	}()

	low := limit
	low.Cur = 64
	if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &low); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
			t.Error(err)
		}
	}()

	for {
		f, err := os.Open(dir)
		if err != nil {
			if !IsOutOfDescriptors(err) {
				t.Fatal(err)
			}
			break
		}
		others = append(others, f)
	}

	closed := make(chan error, 1)
	time.AfterFunc(3*descriptorPause, func() { closed <- others[0].Close() })
	f, err := OS.OpenFile(filepath.Join(dir, "file"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(<-closed, f.Close(), OS.SyncDir(dir)); err != nil {
		t.Error(err)
	}
}
