package replay

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// fakeGo imitates the go command of a toolchain in $FAKE_GOROOT, whose builds fail.
const fakeGo = `#!/bin/sh
[ "$1" = env ] || { echo 'undefined: goyield'; exit 1; }
echo "{\"GOROOT\": \"$FAKE_GOROOT\", \"GOMODCACHE\": \"$FAKE_GOMODCACHE\", \"GOMOD\": \"/kvd/go.mod\"}"
`

// TestToolchainThatCannotReplay: the overlay is then empty, so the swarm still builds, and the error says why.
func TestToolchainThatCannotReplay(t *testing.T) {
	for _, c := range []struct {
		name, goroot string
		lacksAnchor  bool
		want         string
	}{
		{"downloaded", "mod/golang.org/toolchain", false, "is a downloaded toolchain"},
		{"other anchors", "sdk", true, "0 times instead of 1"},
		{"other internals", "sdk", false, "undefined: goyield"},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			t.Setenv("PATH", dir)
			t.Setenv("FAKE_GOROOT", filepath.Join(dir, c.goroot))
			t.Setenv("FAKE_GOMODCACHE", filepath.Join(dir, "mod"))
			files := map[string]string{"go": fakeGo}
			for i, e := range edits {
				if i > 0 || !c.lacksAnchor {
					files[filepath.Join(c.goroot, "src", e.file)] += strings.Repeat(e.anchor+"\n", e.count)
				}
			}
			for name, text := range files {
				if err := os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o700); err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
					t.Fatal(err)
				}
			}

			overlay, err := NewOverlay(t.Context(), dir)
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got the error %v, want %q", err, c.want)
			}
			if len(overlay.Replace) > 0 {
				t.Errorf("got the files %v, want none", overlay.Replace)
			}
		})
	}
}
