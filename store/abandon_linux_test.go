package store

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestBrokenFileIsUnmapped: after a panic in bbolt, closing the store still releases the file, so that deleting it frees its space.
func TestBrokenFileIsUnmapped(t *testing.T) {
	path := filepath.Join(t.TempDir(), "data.db")
	isMapped := func() bool {
		maps, err := os.ReadFile("/proc/self/maps")
		if err != nil {
			t.Fatal(err)
		}
		return strings.Contains(string(maps), filepath.Dir(path))
	}

	s := mustOpen(t, Config{Path: path})
	if !isMapped() {
		t.Fatal("the open file is not mapped")
	}

	s.view.Load().file.markBroken()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if isMapped() {
		t.Error("the closed file is still mapped")
	}
}
