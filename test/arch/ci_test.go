package arch

import (
	"go/ast"
	"go/build"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// commandOutput runs a command in the module's directory, without the settings of a make that has started the test.
func commandOutput(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "env", append([]string{"-u", "MAKEFLAGS"}, args...)...)
	cmd.Dir = "../.."
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v: %v", args, err)
	}
	return string(out)
}

// declaredTests returns the names of the tests that run on Linux without build tags, by directory.
func declaredTests(t *testing.T) map[string][]string {
	t.Helper()
	linux := build.Default
	linux.GOOS = "linux"
	tests := map[string][]string{}
	for _, f := range sources(t) {
		if !f.isTest {
			continue
		}
		included, err := linux.MatchFile("../../"+f.dir, path.Base(f.path))
		if err != nil {
			t.Fatal(err)
		}
		if !included {
			continue
		}

		for _, decl := range f.ast.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && strings.HasPrefix(fn.Name.Name, "Test") {
				tests[f.dir] = append(tests[f.dir], fn.Name.Name)
			}
		}
	}
	return tests
}

// TestEveryCommitRunsTestsOfPlantedBugs: .ci/run without --all runs the test of each planted bug, either in "make test"
// or in "make test-planted".
func TestEveryCommitRunsTestsOfPlantedBugs(t *testing.T) {
	steps := strings.Split(commandOutput(t, "bash", ".ci/run", "--list"), "\n")
	for _, want := range []string{"test: make test", "test-planted: make test-planted"} {
		if !slices.Contains(steps, want) {
			t.Errorf(".ci/run --list prints %q, want the line %q", steps, want)
		}
	}

	packages := slices.Concat(packagesRunBy(t, "test"), packagesRunBy(t, "test-planted"))
	declared := declaredTests(t)
	bugs := strings.TrimSpace(commandOutput(t, "go", "run", "./test/plantedbugs", "-list"))
	for _, line := range strings.Split(bugs, "\n") {
		fields := strings.Split(line, "\t")
		if len(fields) != 3 {
			t.Fatalf("plantedbugs -list prints %q, want a name, a package and a pattern", line)
		}
		bug, dir := fields[0], fields[1]
		pattern, _, _ := strings.Cut(fields[2], "/")

		if !slices.Contains(packages, "./"+dir) {
			t.Errorf("%s: neither \"make test\" nor \"make test-planted\" runs the tests of %s", bug, dir)
		}
		if !slices.ContainsFunc(declared[dir], regexp.MustCompile(pattern).MatchString) {
			t.Errorf("%s: %s has no test that matches %s and needs no build tag", bug, dir, pattern)
		}
	}
}
