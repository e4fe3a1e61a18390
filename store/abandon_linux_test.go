package store

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// A memory map keeps the space of a deleted file in use, so a corrupt file must not leave one behind.

func isMapped(t *testing.T, path string) bool {
	t.Helper()
	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		t.Fatal(err)
	}
	return strings.Contains(string(maps), path)
}

// TestBrokenFileIsUnmapped: closing a store releases its file even after a panic in bbolt.
func TestBrokenFileIsUnmapped(t *testing.T) {
	path := filepath.Join(t.TempDir(), "data.db")
	s := mustOpen(t, Config{Path: path})
	if !isMapped(t, path) {
		t.Fatal("the open file is not mapped")
	}

	s.view.Load().file.markBroken()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if isMapped(t, path) {
		t.Error("the closed file is still mapped")
	}
}

// TestRejectedFileIsUnmapped: whichever page is lost, a file is not left mapped.
func TestRejectedFileIsUnmapped(t *testing.T) {
	path := filepath.Join(t.TempDir(), "data.db")
	if err := mustOpen(t, Config{Path: path}).Close(); err != nil {
		t.Fatal(err)
	}
	intact, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	// The file ends in thousands of preallocated pages of zeros. Clearing any of them gives the same image, so one is enough.
	pageSize, rejected := os.Getpagesize(), 0
	end := min(len(bytes.TrimRight(intact, "\x00"))+pageSize, len(intact))
	for start := metaPageCount * pageSize; start < end; start += pageSize {
		image := slices.Clone(intact)
		clear(image[start : start+pageSize])
		if err := os.WriteFile(path, image, 0o600); err != nil {
			t.Fatal(err)
		}

		s, err := Open(Config{Path: path})
		if err == nil {
			err = s.Close()
		}
		if errors.Is(err, ErrCorrupt) {
			rejected++
		} else if err != nil {
			t.Fatal(err)
		}
		if isMapped(t, path) {
			t.Fatalf("without page %d, the file stays mapped (error: %v)", start/pageSize, err)
		}
	}
	if rejected == 0 {
		t.Error("no file was rejected")
	}
}
