package store

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// directIOFlag opens a file whose reads bypass the page cache.
const directIOFlag = unix.O_DIRECT

// waitForDisk waits until the disk has received the data written to f, and returns its error if there was one. That does
// not make the data durable. If the kernel or a sandbox does not support the call, waitForDisk returns immediately.
func waitForDisk(f *os.File) error {
	const writeAndWait = unix.SYNC_FILE_RANGE_WAIT_BEFORE | unix.SYNC_FILE_RANGE_WRITE | unix.SYNC_FILE_RANGE_WAIT_AFTER
	err := unix.SyncFileRange(int(f.Fd()), 0 /* off */, 0 /* n: to the end */, writeAndWait)
	if err == nil {
		return nil
	}

	// These errors mean that the call is unavailable, not that the disk has failed.
	for _, unsupported := range []error{unix.ENOSYS, unix.EPERM, unix.EINVAL, unix.EOPNOTSUPP} {
		if errors.Is(err, unsupported) {
			return nil
		}
	}
	return os.NewSyscallError("sync_file_range", err)
}

// dropMappedPages removes a file's pages from a part of its memory map, which stays valid.
func dropMappedPages(part []byte) {
	_ = unix.Madvise(part, unix.MADV_DONTNEED) // if that fails, unmapping does it later
}

// readAhead makes the kernel read n bytes of f in the background.
func readAhead(f *os.File, offset, n int64) {
	_ = unix.Fadvise(int(f.Fd()), offset, n, unix.FADV_WILLNEED) // if that fails, the reader waits for the disk
}
