package grpcapi

import (
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// racingRemoveFS removes each file just before the caller does.
type racingRemoveFS struct{ vfs.FS }

func (f racingRemoveFS) Remove(name string) error {
	_ = f.FS.Remove(name)
	return f.FS.Remove(name)
}

// TestConcurrentSyncProbes: it is not a disk fault if a concurrent check has removed the probe file.
func TestConcurrentSyncProbes(t *testing.T) {
	if _, _, err := measureSync(t.Context(), racingRemoveFS{vfs.OS}, t.TempDir()); err != nil {
		t.Error(err)
	}
}
