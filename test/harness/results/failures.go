package results

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// Folder is the directory in the module root where failed runs are kept, each in its own subdirectory.
const Folder = "failures"

// Run describes a run, and the files to keep if it fails.
type Run struct {
	Name    string            // names the run's directory
	Command string            // command that repeats the run
	Files   map[string]string // contents by file name, such as the history and the schedule
	Dirs    []string          // directories to copy, with data and logs
}

// KeepCommand stores the command that repeats a run, because nothing else can be kept if the process ends with a
// panic or a timeout. The caller calls done after the run, which deletes the command again.
func KeepCommand(t testing.TB, r Run) (done func()) {
	t.Helper()
	if os.Getenv("KEEP_FAILURES") == "off" {
		return func() {}
	}
	r.Name, r.Dirs = "running-"+r.Name, nil
	dir, err := saveRun(r)
	if err != nil {
		t.Fatalf("keep the failed run: %v", err)
	}
	// Print this directly, because the log of a test is lost if the process ends.
	fmt.Fprintf(os.Stderr, "to repeat, if the process ends here: %s (see %s)\n", r.Command, dir)
	return func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Errorf("delete the command of a finished run: %v", err)
		}
	}
}

// KeepFailure stores the files of a failed run, and logs where they are and how to repeat the run. It stores nothing
// if the environment has KEEP_FAILURES=off, as in runs that are expected to fail.
func KeepFailure(t testing.TB, r Run) {
	t.Helper()
	t.Logf("to repeat: %s", r.Command)
	if os.Getenv("KEEP_FAILURES") == "off" {
		return
	}
	dir, err := saveRun(r)
	if err != nil {
		t.Errorf("keep the failed run: %v", err)
	}
	t.Logf("history, schedule, logs and data: %s", dir)
}

func saveRun(r Run) (string, error) {
	dir, err := newFolder(r.Name)
	if err != nil {
		return "", err
	}
	if err := os.WriteFile(filepath.Join(dir, "command"), []byte(r.Command+"\n"), 0o600); err != nil {
		return dir, err
	}
	for name, text := range r.Files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			return dir, err
		}
	}
	for _, from := range r.Dirs {
		if err := os.CopyFS(filepath.Join(dir, filepath.Base(from)), withoutSockets{os.DirFS(from).(fs.ReadLinkFS)}); err != nil {
			return dir, fmt.Errorf("copy %s: %w", from, err)
		}
	}
	return dir, nil
}

// withoutSockets hides sockets, at which os.CopyFS would stop. A killed node leaves one in its data directory.
type withoutSockets struct{ fs.ReadLinkFS }

func (f withoutSockets) ReadDir(name string) ([]fs.DirEntry, error) {
	entries, err := fs.ReadDir(f.ReadLinkFS, name)
	return slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return e.Type() == fs.ModeSocket }), err
}

// newFolder creates a directory with this name. If it exists, an earlier run had the same seed and may have failed
// differently, so the new directory gets a numeric suffix.
func newFolder(name string) (string, error) {
	root, err := moduleRoot()
	if err != nil {
		return "", err
	}
	parent := filepath.Join(root, Folder)
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return "", err
	}
	for n := 1; ; n++ {
		dir := filepath.Join(parent, name)
		if n > 1 {
			dir += fmt.Sprintf("-%d", n)
		}
		if err := os.Mkdir(dir, 0o700); !errors.Is(err, fs.ErrExist) {
			return dir, err
		}
	}
}

// moduleRoot returns the directory that contains go.mod, which is above the test's working directory.
func moduleRoot() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir, nil
		}
		parent := filepath.Dir(dir)
		if parent == dir {
			return "", fmt.Errorf("there is no go.mod above %s", dir)
		}
		dir = parent
	}
}
