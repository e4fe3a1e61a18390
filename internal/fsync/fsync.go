// Package fsync syncs files and directories, and replaces files atomically. It skips the sync on file systems that do not
// support it, such as some network shares and memory cards.
package fsync

import (
	"errors"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"syscall"
)

// unsupportedErrors are the errors of file systems that cannot sync a file or a directory: CIFS, SMB, and exFAT on macOS.
var unsupportedErrors = []error{syscall.EINVAL, syscall.ENOTSUP, syscall.EOPNOTSUPP, syscall.ENOSYS, syscall.ENOTTY, syscall.ENOENT}

// SyncIfSupported makes a file's content or a directory's entries durable, if the file system supports it.
func SyncIfSupported(f *os.File) error { return ignoreUnsupported(f.Sync()) }

func ignoreUnsupported(err error) error {
	unsupported := slices.ContainsFunc(unsupportedErrors, func(target error) bool { return errors.Is(err, target) })
	// Windows can only sync a handle that was opened for writing.
	readOnlyHandle := runtime.GOOS == "windows" && errors.Is(err, fs.ErrPermission)
	if unsupported || readOnlyHandle {
		return nil
	}
	return err
}
