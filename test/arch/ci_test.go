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

	"github.com/kvd-io/kvd/test/harness/checkout"
)

// commandOutput runs a command in the module's directory, without the settings of a make that has started the test.
func commandOutput(t *testing.T, args ...string) string {
	t.Helper()
	checkout.Track()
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

// TestEveryCommitRunsCoreTests: the default steps of .ci/run include the short tests of the packages that find the most bugs,
// except for those in test/load.txt. Tests are skipped by name, so a smoke test's name must not recur in another package.
func TestEveryCommitRunsCoreTests(t *testing.T) {
	steps := commandOutput(t, "bash", ".ci/run", "--list")
	for _, want := range []string{" make test\n", " make test-core\n", " make test-sim\n", " make swarm"} {
		if !strings.Contains(steps, want) {
			t.Errorf(".ci/run --list prints %q, want it to contain %q", steps, want)
		}
	}

	const simulator = "test/integration/sim"
	declared, smoke := declaredTests(t), readSmokeTests(t)
	runElsewhere := append(regexp.MustCompile(`\bTest\w+`).FindAllString(readFile(t, "test/load.txt"), -1), "TestFaults")
	for _, name := range runElsewhere {
		if !slices.Contains(declared[simulator], name) {
			t.Errorf("test/load.txt lists %s, which %s does not declare", name, simulator)
		}
	}

	for dir, target := range map[string]string{
		"shard":                     "test-core",
		"shard/planner":             "test-core",
		"test/integration/client":   "test-core",
		"test/integration/releases": "test-core",
		simulator:                   "test-sim",
	} {
		command := strings.Fields(commandOutput(t, "make", "-n", target, "SHORT=-short"))
		if !slices.Contains(command, "./"+dir) {
			t.Errorf("\"make %s\" does not test %s", target, dir)
		}

		skipped := regexp.MustCompile(strings.Trim(command[slices.Index(command, "-skip")+1], "'"))
		hasSmokeTests := slices.ContainsFunc(smoke, func(s smokeTest) bool { return s.dir == dir })
		for _, name := range declared[dir] {
			isSmokeTest := hasSmokeTests && slices.ContainsFunc(smoke, func(s smokeTest) bool { return s.name == name })
			isListed := dir == simulator && slices.Contains(runElsewhere, name)
			if skipped.MatchString(name) && !isSmokeTest && !isListed {
				t.Errorf("\"make %s\" skips %s in %s, and no other step runs it: rename it", target, name, dir)
			}
		}
	}
}

// TestStepsDoNotRepeat: no two steps of .ci/run share a name, under which their results are recorded, or a make target with the same setting.
func TestStepsDoNotRepeat(t *testing.T) {
	steps := commandOutput(t, "bash", ".ci/run", "--list", "--all")
	seen := map[string]bool{}
	for _, name := range regexp.MustCompile(`(?m)^\S+:|make [a-z0-9-]+( [A-Z]+=)?`).FindAllString(steps, -1) {
		if seen[name] {
			t.Errorf("two steps have %q", name)
		}
		seen[name] = true
	}
}
