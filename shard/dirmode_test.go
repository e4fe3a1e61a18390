package shard

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestDirectoryMode: only its user can access a new data directory. The directories above it, and an existing data
// directory, keep their modes.
func TestDirectoryMode(t *testing.T) {
	parent := t.TempDir()
	shared := filepath.Join(parent, "shared")
	if err := os.Mkdir(shared, 0o750); err != nil {
		t.Fatal(err)
	}

	for dir, want := range map[string]fs.FileMode{
		filepath.Join(parent, "new", "n1") + "/": 0o700,
		shared:                                   0o750,
	} {
		if err := makeDirectory(vfs.OS, dir); err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(dir); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s has mode %v, %v, want %v", dir, info.Mode(), err, want)
		}
	}

	if info, err := os.Stat(filepath.Join(parent, "new")); err != nil || info.Mode().Perm()&0o055 == 0 {
		t.Errorf("the directory above has mode %v, %v", info.Mode(), err)
	}
}
