package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/checkout"
)

const pagePath = "../../docs/using/tutorial.md"

// listingPattern matches a Go code block, and the file name at the end of the sentence before it.
var listingPattern = regexp.MustCompile("(?s)`(\\w+\\.go)`:\n\n```go\n(.*?)```")

// TestPage: the tutorial shows exactly the files in this directory, and the program compiles after each of them.
func TestPage(t *testing.T) {
	page, err := os.ReadFile(pagePath)
	if err != nil {
		t.Fatal(err)
	}
	listings := listingPattern.FindAllStringSubmatch(string(page), -1)
	if blocks := strings.Count(string(page), "```go"); blocks != len(listings) {
		t.Errorf("got %d Go blocks, want only the %d that follow a file name", blocks, len(listings))
	}

	var shown []string
	for _, listing := range listings {
		name, text := listing[1], listing[2]
		source, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if text != string(source) {
			t.Errorf("%s differs from its listing: copy it into %s", name, pagePath)
		}

		// With -export, go list compiles the files without linking them.
		shown = append(shown, name)
		checkout.Track()
		compile := exec.CommandContext(t.Context(), "go", append([]string{"list", "-export"}, shown...)...)
		if out, err := compile.CombinedOutput(); err != nil {
			t.Errorf("the files up to %s do not compile: %v\n%s", name, err, out)
		}
	}

	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range files {
		if !strings.HasSuffix(name, "_test.go") && !slices.Contains(shown, name) {
			t.Errorf("%s does not show %s", pagePath, name)
		}
	}
}
