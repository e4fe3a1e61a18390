package fsync

import (
	"os"
	"path/filepath"
	"testing"
)

// TestReplaceFiles: ReplaceFiles gives all files their new content and mode. If it fails, it leaves no temporary files.
func TestReplaceFiles(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "old"), []byte("before"), 0o600); err != nil {
		t.Fatal(err)
	}
	check := func(want map[string]string) {
		t.Helper()
		entries, err := os.ReadDir(dir)
		if err != nil || len(entries) != len(want) {
			t.Errorf("the folder has %v, %v", entries, err)
		}
		for name, content := range want {
			if data, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(data) != content {
				t.Errorf("%s has %q, %v, want %q", name, data, err, content)
			}
		}
	}

	files := []File{{"old", []byte("after"), 0o644}, {"created", []byte("new"), 0o600}}
	if err := ReplaceFiles(filepath.Join(dir, "missing"), files...); err == nil {
		t.Error("files were written to a folder that does not exist")
	}
	if err := ReplaceFiles(dir, File{".", nil, 0o600}, files[0]); err == nil {
		t.Error("a folder was replaced by a file")
	}
	check(map[string]string{"old": "before"})

	if err := ReplaceFiles(dir, files...); err != nil {
		t.Fatal(err)
	}
	check(map[string]string{"old": "after", "created": "new"})
	for _, f := range files {
		if info, err := os.Stat(filepath.Join(dir, f.Name)); err != nil || info.Mode().Perm() != f.Mode {
			t.Errorf("%s: %v, %v, want mode %v", f.Name, info, err, f.Mode)
		}
	}
}
