package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/checkout"
)

// TestBugsMatchSource fails if the lines that a bug changes are no longer in the source. Then adapt the bug to the
// new lines.
func TestBugsMatchSource(t *testing.T) {
	const root = "../.."
	for _, b := range bugs {
		if _, err := plantBugs(root, []bug{b}); err != nil {
			t.Error(err)
		}
	}

	changed, err := plantBugs(root, bugs)
	if err != nil {
		t.Fatal(err)
	}
	text := ""
	for path, lines := range changed {
		source := strings.Join(lines, "\n")
		if _, err := parser.ParseFile(token.NewFileSet(), path, source, 0); err != nil {
			t.Errorf("%s with its bugs: %v", path, err)
		}
		text += source
	}

	names := map[string]bool{}
	for _, b := range bugs {
		if names[b.name] {
			t.Errorf("two bugs have the name %s", b.name)
		}
		names[b.name] = true
		if !strings.Contains(text, `planted.Bug("`+b.name+`")`) {
			t.Errorf("%s is nowhere in the source", b.name)
		}
	}
}

// TestBugsHaveTests fails if the test of a bug was renamed or removed.
func TestBugsHaveTests(t *testing.T) {
	declared := map[string][]string{}
	for _, b := range bugs {
		pkg := b.foundBy.pkg
		if declared[pkg] == nil {
			declared[pkg] = declaredTests(t, pkg)
		}
		pattern, _, _ := strings.Cut(b.foundBy.pattern, "/")
		if !slices.ContainsFunc(declared[pkg], regexp.MustCompile(pattern).MatchString) {
			t.Errorf("%s: %s has no test that matches %s", b.name, pkg, pattern)
		}
	}
}

func declaredTests(t *testing.T, pkg string) (names []string) {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join("../..", pkg, "*_test.go"))
	if err != nil {
		t.Fatal(err)
	}
	declaration := regexp.MustCompile(`\nfunc (Test\w+)\(`)
	for _, path := range paths {
		source, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range declaration.FindAllSubmatch(source, -1) {
			names = append(names, string(m[1]))
		}
	}
	return names
}

// TestBugsCompile type-checks kvd with all bugs, which is much faster than a build.
func TestBugsCompile(t *testing.T) {
	checkout.Track()
	root := checkout.Root()
	changed, err := plantBugs(root, bugs)
	if err != nil {
		t.Fatal(err)
	}

	cmd := exec.CommandContext(t.Context(), "go", "list", "-deps",
		"-export", "-json=ImportPath,Export,Dir,GoFiles,Module", "./test/plantedbugs/planted", "./cmd/...")
	cmd.Dir = root
	listed, err := cmd.Output()
	if err != nil {
		t.Fatalf("list packages: %v", err)
	}

	c := checker{files: token.NewFileSet(), checkedPackages: map[string]*types.Package{}, exportFiles: map[string]string{}}
	c.exportImporter = importer.ForCompiler(c.files, "gc", func(path string) (io.ReadCloser, error) { return os.Open(c.exportFiles[path]) })
	for list := json.NewDecoder(bytes.NewReader(listed)); list.More(); { // packages come after their imports
		var p listedPackage
		if err := list.Decode(&p); err != nil {
			t.Fatal(err)
		}
		c.exportFiles[p.ImportPath] = p.Export
		if p.Module == nil || !p.Module.Main {
			continue
		}
		if err := c.check(p, changed); err != nil {
			t.Errorf("%s with its bugs: %v", p.ImportPath, err)
		}
	}
}

// listedPackage is a package in the output of go list.
type listedPackage struct {
	ImportPath, Export, Dir string
	GoFiles                 []string
	Module                  *struct{ Main bool }
}

// checker type-checks the packages of kvd from their source with the bugs. For all others, it uses the compiler's
// export data.
type checker struct {
	files           *token.FileSet
	checkedPackages map[string]*types.Package
	exportFiles     map[string]string // files, by import path
	exportImporter  types.Importer
}

func (c checker) Import(path string) (*types.Package, error) {
	if p := c.checkedPackages[path]; p != nil {
		return p, nil
	}
	return c.exportImporter.Import(path)
}

func (c checker) check(p listedPackage, changed changedFiles) error {
	var parsed []*ast.File
	for _, name := range p.GoFiles {
		lines, err := changed.read(filepath.Join(p.Dir, name))
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(c.files, name, strings.Join(lines, "\n"), parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		parsed = append(parsed, file)
	}

	// With an error handler, the check completes, so that packages that import this one report only their own errors.
	var errs error
	config := types.Config{Importer: c, Error: func(err error) { errs = errors.Join(errs, err) }}
	c.checkedPackages[p.ImportPath], _ = config.Check(p.ImportPath, c.files, parsed, nil)
	return errs
}

// TestPlant shows what an edit does, and checks that an edit without matching lines is an error.
func TestPlant(t *testing.T) {
	root := t.TempDir()
	source := "package p\n\nfunc f(n int) bool {\n\tif n > 1 { // why\n\t\treturn true\n\t}\n\treturn false\n}\n"
	path := filepath.Join(root, "p.go")
	if err := os.WriteFile(path, []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	edits := []edit{{"", `
		- if n > 1 {
		+ if n > 1 || BUG {`}, {"", `
		+ if BUG { return true }
		  return false`}}
	got, err := plantBugs(root, []bug{{name: "b", edits: edits}})
	if err != nil {
		t.Fatal(err)
	}
	want := `package p` + importPlanted + `

func f(n int) bool {
if n > 1 || planted.Bug("b") {
		return true
	}
if planted.Bug("b") { return true }
return false
}
`
	if text := strings.Join(got[path], "\n"); text != want {
		t.Errorf("got\n%s\nwant\n%s", text, want)
	}
	if _, err := plantBugs(root, []bug{{name: "b", edits: []edit{{"", "- if n > 2 {"}}}}); err == nil {
		t.Error("an edit of a line that is not there is no error")
	}
}
