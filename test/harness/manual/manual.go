// Package manual reads the user manual of the previous release from git, so that tests can check that its programs still work.
//
// This package is not a stable API; see docs/internals/formats.md.
package manual

import (
	"archive/zip"
	"bytes"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/checkout"
)

// intendedBreaks has what the manual shows and no longer works, as Results names it. Each value is a phrase of the step in
// the changelog that tells users what to do instead.
var intendedBreaks = map[string]string{
	"value of HTTP Message":      "HTTP responses no longer have the field `value`",
	"value of HTTP FoundMessage": "HTTP responses no longer have the field `value`",
}

// Manual has the README, the docs and the examples of release.Previous.
type Manual struct {
	t     testing.TB
	root  string // the working tree
	files fs.FS
}

// Open skips the test in a source archive or a shallow clone. CI cannot pass there, because other steps need the history too.
func Open(t testing.TB) *Manual {
	t.Helper()
	checkout.Track()
	root := checkout.Root()
	commit := release.Previous.Commit
	if err := exec.CommandContext(t.Context(), "git", "-C", root, "cat-file", "-e", commit).Run(); err != nil {
		t.Skipf("the manual of %s needs a clone with commit %s: %v", release.Previous, commit, err)
	}

	out, err := exec.CommandContext(t.Context(), "git", "-C", root, "archive", "--format=zip", commit, "README.md", "docs", "examples").Output()
	if err != nil {
		t.Fatalf("git archive: %v", err)
	}
	files, err := zip.NewReader(bytes.NewReader(out), int64(len(out)))
	if err != nil {
		t.Fatal(err)
	}
	return &Manual{t: t, root: root, files: files}
}

// Files returns the texts of the files that match any pattern, by path.
func (m *Manual) Files(patterns ...string) map[string]string {
	m.t.Helper()
	texts := map[string]string{}
	for _, pattern := range patterns {
		paths, err := fs.Glob(m.files, pattern)
		if err != nil || len(paths) == 0 {
			m.t.Fatalf("the manual has no file %s: %v", pattern, err)
		}
		for _, path := range paths {
			text, err := fs.ReadFile(m.files, path)
			if err != nil {
				m.t.Fatal(err)
			}
			texts[path] = string(text)
		}
	}
	return texts
}

// Guides returns the handwritten pages for users, by path.
func (m *Manual) Guides() map[string]string {
	m.t.Helper()
	pages := m.Files("README.md", "docs/using/*.md", "docs/operations/*.md", "docs/compatibility/*.md")
	delete(pages, "docs/operations/older-releases.md") // it describes other releases
	return pages
}

var (
	codeBlockRE = regexp.MustCompile("(?ms)^ *```(\\w*)\n(.*?)^ *```$")
	codeSpanRE  = regexp.MustCompile("`([^`]+)`")
)

// CodeBlocks returns the code blocks of a page that are in one of the languages.
func CodeBlocks(page string, languages ...string) (blocks []string) {
	for _, match := range codeBlockRE.FindAllStringSubmatch(page, -1) {
		if slices.Contains(languages, match[1]) {
			blocks = append(blocks, match[2])
		}
	}
	return blocks
}

// CodeSpans returns the texts in backticks, outside of code blocks.
func CodeSpans(page string) (spans []string) {
	for _, match := range codeSpanRE.FindAllStringSubmatch(codeBlockRE.ReplaceAllString(page, ""), -1) {
		spans = append(spans, unwrap(match[1]))
	}
	return spans
}

func unwrap(text string) string { return strings.Join(strings.Fields(text), " ") }

// Results maps each program, name or command line of the manual to why it no longer works, or to nil.
type Results map[string]error

// Report fails the test for each break that is not intended, or that has no step in the changelog.
func (m *Manual) Report(results Results) {
	m.t.Helper()
	const changelog = "CHANGELOG.md"
	steps, err := os.ReadFile(filepath.Join(m.root, changelog))
	if err != nil {
		m.t.Fatal(err)
	}
	if len(results) == 0 {
		m.t.Fatal("found nothing to check in the manual")
	}
	m.t.Logf("checked %d items", len(results))

	for _, item := range slices.Sorted(maps.Keys(results)) {
		err := results[item]
		step, isIntended := intendedBreaks[item]
		switch {
		case err != nil && !isIntended:
			m.t.Errorf("%q is in the manual of 1.5, and no longer works: %v", item, err)
		case err == nil && isIntended:
			m.t.Errorf("%q works: remove it from intendedBreaks", item)
		case isIntended && (step == "" || !strings.Contains(unwrap(string(steps)), step)):
			m.t.Errorf("%q no longer works, and %s lacks its step %q", item, changelog, step)
		}
	}
}
