package archive

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// TestManifestWithoutFiles: a bit flip that hides the list of files is reported, instead of restoring an empty base.
func TestManifestWithoutFiles(t *testing.T) {
	a, dir := newTestArchive(t)
	base, err := a.Create(t.Context(), newFakeCluster(10), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	name := filepath.Join(dir, basePath("c1", base.Revision, manifestObject))
	data, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, bytes.Replace(data, []byte(`"files"`), []byte(`"filer"`), 1), 0o600); err != nil {
		t.Fatal(err)
	}

	m, segments, err := a.PlanRestore(t.Context(), "c1", base.Revision)
	keys := 0
	if err == nil {
		for _, err = range a.KeysAt(t.Context(), m, segments, base.Revision) {
			keys++
		}
	}
	if !errors.As(err, new(*CorruptError)) {
		t.Errorf("got %d keys and %v, want a CorruptError", keys, err)
	}
}

// TestManifestWithCorruptBounds: a bit flip in the last key of a file is reported, instead of hiding the file from a range.
func TestManifestWithCorruptBounds(t *testing.T) {
	a, dir := newTestArchive(t)
	base, err := a.Create(t.Context(), newFakeCluster(10), CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	name := filepath.Join(dir, basePath("c1", base.Revision, manifestObject))
	data, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, bytes.Replace(data, []byte(`"last":"a`), []byte(`"last":"A`), 1), 0o600); err != nil {
		t.Fatal(err)
	}

	m, _, err := a.PlanRestore(t.Context(), "c1", base.Revision)
	keys := 0
	if err == nil {
		for _, err = range a.Keys(t.Context(), m, "k", "l") {
			keys++
		}
	}
	if !errors.As(err, new(*CorruptError)) {
		t.Errorf("read: got %d keys and %v, want a CorruptError", keys, err)
	}

	// Manifests of earlier releases have no checksum.
	base.Files[0].LastKey = []byte("k000001")
	if err := a.VerifyBase(t.Context(), base, nil /* progress */); !errors.As(err, new(*CorruptError)) {
		t.Errorf("verify: got %v, want a CorruptError", err)
	}
}
