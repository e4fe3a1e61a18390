package arch

import (
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// smokeTest is a test in test/smoke.txt.
type smokeTest struct{ promise, dir, name string }

func readSmokeTests(t *testing.T) (tests []smokeTest) {
	t.Helper()
	var promise string
	for line := range strings.Lines(readFile(t, "test/smoke.txt")) {
		fields := strings.Fields(line)
		switch {
		case len(fields) == 0, strings.HasPrefix(line, "#"):
		case strings.HasPrefix(line, "["):
			promise = strings.Trim(line, "[]\n")
		default:
			for _, name := range fields[1:] {
				tests = append(tests, smokeTest{promise, fields[0], name})
			}
		}
	}
	return tests
}

// readFile returns a file whose path is relative to the module.
func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile("../../" + path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// TestSmokeTestsCoverPromises: "make test" has a cluster test for each promise in the README.
func TestSmokeTestsCoverPromises(t *testing.T) {
	promises := regexp.MustCompile(`(?m)^\| \*\*(.+?)\*\* \|`).FindAllStringSubmatch(readFile(t, "README.md"), -1)
	if len(promises) == 0 {
		t.Fatal("found no promises in the README")
	}
	smoke := readSmokeTests(t)
	for _, promise := range promises {
		if !slices.ContainsFunc(smoke, func(s smokeTest) bool { return s.promise == promise[1] }) {
			t.Errorf("test/smoke.txt has no test under [%s]", promise[1])
		}
	}
}

// TestTiersLeaveNoGap: each cluster test runs in exactly one of "make test" and "make test-heavy". Both select tests by
// name, so a smoke test must be listed for each cluster package that has a test with its name.
func TestTiersLeaveNoGap(t *testing.T) {
	list := regexp.MustCompile(`(?m)^HEAVY_PACKAGES := ((?:.*\\\n)*.*)$`).FindStringSubmatch(readFile(t, "Makefile"))
	if list == nil {
		t.Fatal("the Makefile has no HEAVY_PACKAGES")
	}
	packages := strings.Fields(list[1])

	declaredIn := map[string][]string{}
	for _, f := range sources(t) {
		if !f.isTest || !slices.Contains(packages, "./"+f.dir) {
			continue
		}
		for _, decl := range f.ast.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok {
				declaredIn[fn.Name.Name] = append(declaredIn[fn.Name.Name], f.dir)
			}
		}
	}

	listedIn := map[string][]string{}
	for _, s := range readSmokeTests(t) {
		listedIn[s.name] = append(listedIn[s.name], s.dir)
	}

	for name, listed := range listedIn {
		slices.Sort(listed)
		if declared := slices.Sorted(slices.Values(declaredIn[name])); !slices.Equal(listed, declared) {
			t.Errorf("test/smoke.txt lists %s in %v, want the cluster packages that declare it: %v", name, listed, declared)
		}
	}
}
