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

// TestEveryCommitRunsCoreTests: the default steps of .ci/run include all short tests of the four packages that find the
// most bugs. "make test-core" skips tests by name, so a smoke test's name must not recur in a package without smoke tests.
func TestEveryCommitRunsCoreTests(t *testing.T) {
	steps := commandOutput(t, "bash", ".ci/run", "--list")
	for _, want := range []string{" make test\n", " make test-core\n", ` -run "^TestFaults$" ./test/integration/sim`} {
		if !strings.Contains(steps, want) {
			t.Errorf(".ci/run --list prints %q, want it to contain %q", steps, want)
		}
	}

	command := strings.Fields(commandOutput(t, "make", "-n", "test-core"))
	skipped := regexp.MustCompile(strings.Trim(command[slices.Index(command, "-skip")+1], "'"))
	declared, smoke := declaredTests(t), readSmokeTests(t)
	for _, dir := range []string{"shard", "shard/planner", "test/integration/sim", "test/integration/client", "test/integration/releases"} {
		if !slices.Contains(command, "./"+dir) {
			t.Errorf("\"make test-core\" does not test %s", dir)
		}
		hasSmokeTests := slices.ContainsFunc(smoke, func(s smokeTest) bool { return s.dir == dir })
		for _, name := range declared[dir] {
			isSmokeTest := hasSmokeTests && slices.ContainsFunc(smoke, func(s smokeTest) bool { return s.name == name })
			isSwarm := dir == "test/integration/sim" && name == "TestFaults"
			if skipped.MatchString(name) && !isSmokeTest && !isSwarm {
				t.Errorf("\"make test-core\" skips %s in %s, and no other step runs it: rename it", name, dir)
			}
		}
	}
}

// TestStepsDoNotRepeat: no two steps of .ci/run share a name, under which their results are recorded, or a make target.
func TestStepsDoNotRepeat(t *testing.T) {
	steps := commandOutput(t, "bash", ".ci/run", "--list", "--all")
	seen := map[string]bool{}
	for _, name := range regexp.MustCompile(`(?m)^\S+:|make [a-z0-9-]+`).FindAllString(steps, -1) {
		if seen[name] {
			t.Errorf("two steps have %q", name)
		}
		seen[name] = true
	}
}
