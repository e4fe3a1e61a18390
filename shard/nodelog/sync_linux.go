package nodelog

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// fallocate is the system call. Tests replace it with one that fails.
var fallocate = unix.Fallocate

// allocate gives an empty file its size, and reserves the disk space for it if it can. File
// systems and sandboxes reject that with various errors (EOPNOTSUPP, ENOSYS, EPERM), and ZFS even
// claims that the disk is full. Then nothing is reserved, and a later write may fail for lack of
// space.
func allocate(f *os.File, size int64) error {
	var failed error
	conn, err := f.SyscallConn()
	if err != nil {
		return err
	}
	err = conn.Control(func(fd uintptr) {
		for failed = fallocate(int(fd), 0, 0, size); errors.Is(failed, unix.EINTR); failed = fallocate(int(fd), 0, 0, size) {
		}
	})
	if err == nil {
		err = failed
	}
	if err != nil && !errors.Is(err, unix.EIO) {
		return f.Truncate(size)
	}
	return err
}

// datasync returns when all that was written to a file is on disk.
func datasync(f *os.File) error {
	conn, err := f.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = conn.Control(func(fd uintptr) {
		for failed = unix.Fdatasync(int(fd)); failed == unix.EINTR; failed = unix.Fdatasync(int(fd)) {
		}
	})
	if err == nil {
		err = failed
	}
	return err
}
