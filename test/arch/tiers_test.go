package arch

import (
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

// TestSmokeTestsExist: "make test" selects the smoke tests by name, and would not notice one that was renamed.
func TestSmokeTestsExist(t *testing.T) {
	declared := declaredTests(t)
	for _, s := range readSmokeTests(t) {
		if !slices.Contains(declared[s.dir], s.name) {
			t.Errorf("test/smoke.txt lists %s, which %s does not declare", s.name, s.dir)
		}
	}
}

// TestTiersLeaveNoGap: "make test" or "make test-heavy" runs all tests of each package.
func TestTiersLeaveNoGap(t *testing.T) {
	patterns := slices.Concat(packagesRunBy(t, "test"), packagesRunBy(t, "test-heavy"))
	for dir := range declaredTests(t) {
		isOtherModule := isUnderAny(dir, "test/compat", "test/bench")
		if !isOtherModule && !matchesAny(patterns, dir) {
			t.Errorf("neither \"make test\" nor \"make test-heavy\" runs all tests of %s", dir)
		}
	}
}

// packagesRunBy returns the package patterns in those commands of a make target that do not select tests by name.
func packagesRunBy(t *testing.T, target string) (patterns []string) {
	t.Helper()
	// Make would inherit TEST_ARGS from a make that runs this test.
	for command := range strings.Lines(commandOutput(t, "make", "-n", target, "TEST_ARGS=")) {
		if strings.Contains(command, " -run ") || strings.Contains(command, " -skip ") {
			continue
		}
		for word := range strings.FieldsSeq(command) {
			if strings.HasPrefix(word, "./") {
				patterns = append(patterns, word)
			}
		}
	}
	return patterns
}

// matchesAny reports whether a directory matches one of the go command's patterns, such as ./shard or ./examples/....
func matchesAny(patterns []string, dir string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		tree, isTree := strings.CutSuffix(pattern, "/...")
		return pattern == "./"+dir || (isTree && isUnder("./"+dir, tree))
	})
}
