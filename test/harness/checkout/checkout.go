// Package checkout gives tests access to the source tree that they run in.
//
// This package is not a stable API; see docs/internals/formats.md.
package checkout

import (
	"io/fs"
	"os"
	"path/filepath"
	"sync"
)

// startDir is the directory of the test's package, even if a test changes the working directory.
var startDir, _ = os.Getwd()

// Root returns the top directory of the source tree, or "" if the test runs elsewhere, as third-party suites do.
var Root = sync.OnceValue(func() string {
	for dir := startDir; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "cmd", "kvd")); err == nil {
			return dir
		}
	}
	return ""
})

// Track makes any change to the source tree invalidate the cached result of the calling test. The go command records the
// files that a test opens, but not those that its child processes read. So a test calls Track before it builds programs, or
// runs other tools on the source. It has no effect before testing.M.Run.
func Track() { openDirectories() }

// For each directory that a test opens, the go command hashes the names, sizes and modification times of the entries.
var openDirectories = sync.OnceFunc(func() {
	// What the test cannot read is no input of its children either.
	_ = filepath.WalkDir(Root(), func(path string, entry fs.DirEntry, _ error) error {
		if name := filepath.Base(path); entry != nil && entry.IsDir() && (name == ".git" || name == "node_modules") {
			return fs.SkipDir
		}
		return nil
	})
})
