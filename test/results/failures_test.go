package results

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"testing/fstest"
)

// TestCopyWithoutSockets: the data of a killed node is kept, although its directory still has a socket.
func TestCopyWithoutSockets(t *testing.T) {
	node := fstest.MapFS{"data/admin.sock": {Mode: fs.ModeSocket}, "data/log.db": {Data: []byte("entries")}}
	kept := t.TempDir()
	if err := os.CopyFS(kept, withoutSockets{node}); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(filepath.Join(kept, "data", "log.db")); string(got) != "entries" {
		t.Errorf("the copy has %q, %v", got, err)
	}
}
