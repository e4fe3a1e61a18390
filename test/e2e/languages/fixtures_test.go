//go:build languages

package languages

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// prepareFixture writes a listing of the page on testing to a file, and puts kvd into the PATH. The listing's test is repeated
// under another name, which fails unless each test has its own data.
func prepareFixture(t *testing.T, language, file string) {
	t.Helper()
	code := listings(t, "testing", language)[0]
	test := regexp.MustCompile(`(?ms)^(def )?test.*`).FindString(code)
	writeFile(t, file, []byte(code+strings.Replace(test, "visits", "visits_again", 1)))

	t.Setenv("PATH", filepath.Dir(cluster.Build(t))+string(os.PathListSeparator)+os.Getenv("PATH"))
}

// tempDirLeftEmpty returns a directory that must be empty when the test ends.
func tempDirLeftEmpty(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	t.Cleanup(func() {
		if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
			t.Errorf("got temporary files %v (%v), want none", left, err)
		}
	})
	return dir
}

// TestPythonFixture: the manual's fixture works with the installed client, and removes its data.
func TestPythonFixture(t *testing.T) {
	dir := t.TempDir()
	prepareFixture(t, "python", filepath.Join(dir, "test_app.py"))

	python := installPython(t, example(t, "../client/python"))
	if got := run(t, dir, "env", "TMPDIR="+tempDirLeftEmpty(t), python, "-m", "pytest"); !strings.Contains(got, " 2 passed") {
		t.Errorf("got:\n%swant 2 passed tests", got)
	}
}

// TestTypeScriptFixture: the manual's fixture works with the installed client, and removes its data.
func TestTypeScriptFixture(t *testing.T) {
	dir := newNodeProject(t)
	prepareFixture(t, "ts", filepath.Join(dir, "app.test.ts"))
	run(t, dir, "npm", "install", "--install-links", example(t, "../client/typescript"))
	compileTypeScript(t, dir, "app.test.ts")

	if got := run(t, dir, "env", "TMPDIR="+tempDirLeftEmpty(t), "node", "--test-reporter=tap", "app.test.js"); !strings.Contains(got, "# pass 2\n") {
		t.Errorf("got:\n%swant 2 passed tests", got)
	}
}
