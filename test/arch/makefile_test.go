package arch

import (
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestHeavyTests: "make test-heavy" runs each test that "make test" leaves out. "make test" leaves them out by name, in all
// packages.
func TestHeavyTests(t *testing.T) {
	makefile, err := os.ReadFile("../../Makefile")
	if err != nil {
		t.Fatal(err)
	}
	listed := func(variable string) []string {
		m := regexp.MustCompile(`(?m)^` + variable + ` := ((?:.*\\\n)*.*)$`).FindSubmatch(makefile)
		if m == nil {
			t.Fatalf("the Makefile has no %s", variable)
		}
		return strings.Fields(strings.ReplaceAll(string(m[1]), "\\\n", " "))
	}
	packages, found := listed("HEAVY_PACKAGES"), make(map[string]bool)
	for _, name := range listed("HEAVY_TESTS") {
		found["Test"+name] = false
	}
	for _, f := range sources(t) {
		for _, d := range f.ast.Decls {
			test, ok := d.(*ast.FuncDecl)
			if !ok || !f.isTest {
				continue
			}
			if _, heavy := found[test.Name.Name]; !heavy {
				continue
			}
			found[test.Name.Name] = true
			if !slices.Contains(packages, "./"+f.dir) {
				t.Errorf("%s: %s has the name of a test that only 'make test-heavy' runs: give it another name", f.path, test.Name.Name)
			}
		}
	}
	for name, ok := range found {
		if !ok {
			t.Errorf("the Makefile names %s, which does not exist", name)
		}
	}
}
