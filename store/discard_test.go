package store

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestRemover: a removed file is truncated, unless it has another name.
func TestRemover(t *testing.T) {
	const size = 3 * discardStepBytes
	for _, linked := range []bool{false, true} {
		path := filepath.Join(t.TempDir(), "data.db")
		if err := os.WriteFile(path, make([]byte, size), 0o600); err != nil {
			t.Fatal(err)
		}
		want := int64(0)
		if linked {
			want = size
			if err := os.Link(path, path+".copy"); err != nil {
				t.Fatal(err)
			}
		}
		observer, err := os.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		defer observer.Close()

		var r Remover
		if err := r.Remove(vfs.OS, path); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(path); !os.IsNotExist(err) {
			t.Errorf("got %v, want no file", err)
		}
		r.freeing.Wait()
		if info, err := observer.Stat(); err != nil || info.Size() != want {
			t.Errorf("with linked=%t, got %v and %v, want %d bytes", linked, info, err, want)
		}
	}
}
