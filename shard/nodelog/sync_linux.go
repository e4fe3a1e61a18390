package nodelog

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// fallocate is the system call. Tests replace it with one that fails.
var fallocate = unix.Fallocate

// allocate extends an empty file to size, preallocating the space if possible. File systems and sandboxes reject
// preallocation with various errors (EOPNOTSUPP, ENOSYS, EPERM), and ZFS even claims that the disk is full. The file is
// then sparse, and a later write may fail for lack of space.
func allocate(f *os.File, size int64) error {
	var sysErr error
	conn, err := f.SyscallConn()
	if err != nil {
		return err
	}

	err = conn.Control(func(fd uintptr) {
		for {
			sysErr = fallocate(int(fd), 0 /* mode */, 0 /* off */, size)
			if !errors.Is(sysErr, unix.EINTR) {
				return
			}
		}
	})
	if err == nil {
		err = sysErr
	}

	if err != nil && !errors.Is(err, unix.EIO) {
		return f.Truncate(size)
	}
	return err
}

// datasync flushes the file's data to disk.
func datasync(f *os.File) error {
	conn, err := f.SyscallConn()
	if err != nil {
		return err
	}

	var sysErr error
	err = conn.Control(func(fd uintptr) {
		for {
			sysErr = unix.Fdatasync(int(fd))
			if !errors.Is(sysErr, unix.EINTR) {
				return
			}
		}
	})
	if err == nil {
		err = sysErr
	}
	return err
}

// dropCachedPages evicts a file's clean pages from the page cache, so that the next read goes to the disk.
func dropCachedPages(f *os.File) {
	_ = unix.Fadvise(int(f.Fd()), 0 /* offset */, 0 /* length: to the end */, unix.FADV_DONTNEED) // if that fails, the cache is read
}
