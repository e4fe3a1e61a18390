package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/test/harness/replay"
)

// edit changes some lines of a package. The lines themselves show which file is meant.
type edit struct{ pkg, diff string }

// changedFiles has all lines of the files that contain planted bugs, by path.
type changedFiles map[string][]string

// plantBugs adds all bugs to the source below root. Each has its own switch, so one build has them all.
func plantBugs(root string, bugs []bug) (changedFiles, error) {
	changed := changedFiles{}
	for _, b := range bugs {
		for _, e := range b.edits {
			if err := changed.plantEdit(root, b.name, e); err != nil {
				return nil, fmt.Errorf("%s: %w", b.name, err)
			}
		}
	}
	return changed, nil
}

func (s changedFiles) plantEdit(root, bug string, e edit) error {
	before, after := e.parse(fmt.Sprintf("planted.Bug(%q)", bug))
	paths, err := filepath.Glob(filepath.Join(root, e.pkg, "*.go"))
	if err != nil {
		return err
	}

	var file string
	var start, end, matches int
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		lines, err := s.read(path)
		if err != nil {
			return err
		}

		for i := range lines {
			if length := matchLines(lines[i:], before); length > 0 {
				file = path
				start, end = i, i+length
				matches++
			}
		}
	}
	if matches != 1 {
		return fmt.Errorf("package %s has these lines %d times, not once: has the code changed?\n%s",
			e.pkg, matches, strings.Join(before, "\n"))
	}

	lines := slices.Replace(slices.Clone(s[file]), start, end, after...)
	if i := slices.IndexFunc(lines, isPackage); !strings.HasSuffix(lines[i], importPlanted) {
		lines[i] += importPlanted
	}
	s[file] = lines
	return nil
}

const importPlanted = `; import "github.com/kvd-io/kvd/test/plantedbugs/planted"`

func isPackage(line string) bool { return strings.HasPrefix(line, "package ") }

// read returns the lines of a file, with the bugs that were already added.
func (s changedFiles) read(path string) ([]string, error) {
	if lines, ok := s[path]; ok {
		return lines, nil
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	s[path] = strings.Split(string(data), "\n")
	return s[path], nil
}

// parse returns the lines of an edit before and after the change.
func (e edit) parse(condition string) (before, after []string) {
	for line := range strings.Lines(strings.TrimPrefix(e.diff, "\n")) {
		line = strings.TrimSpace(line)
		text := strings.TrimSpace(strings.TrimLeft(line, "+-"))
		text = strings.ReplaceAll(text, "BUG", condition)
		if !strings.HasPrefix(line, "+ ") {
			before = append(before, text)
		}
		if !strings.HasPrefix(line, "- ") {
			after = append(after, text)
		}
	}
	return before, after
}

// matchLines returns how many of the first lines match want, or 0. It ignores indentation, and any comments and blank lines
// after the first match.
func matchLines(lines, want []string) int {
	for i, line := range lines {
		code, _, _ := strings.Cut(strings.TrimSpace(line), " // ")
		switch {
		case strings.TrimSpace(code) == want[0]:
			want = want[1:]
		case i == 0, code != "" && !strings.HasPrefix(code, "//"):
			return 0
		}

		if len(want) == 0 {
			return i + 1
		}
	}
	return 0
}

// write writes the changed files to dir. It returns the path of an overlay, with which the go command uses them
// instead of the real ones. The overlay also has the edited runtime, which takes effect only in the runs of the swarm.
func (s changedFiles) write(dir string) (string, error) {
	overlay, err := replay.NewOverlay(context.Background(), dir)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	for path, lines := range s {
		if err := overlay.Add(path, strings.Join(lines, "\n")); err != nil {
			return "", err
		}
	}
	return overlay.Write()
}
