package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

const sampleHelp = "Print a key. Mind\n.dots and \\n.\n\nUsage:\n  kvctl get KEY\n\nExamples:\n  kvctl get 'a'\n\n" +
	"Flags:\n      --stale   allow a\n                stale read"

// TestRender: help sections become man page sections, and special characters are escaped.
func TestRender(t *testing.T) {
	page := render("1.2.3", "kvctl get", sampleHelp)
	for _, want := range []string{
		`.TH KVCTL-GET 1 "" "kvd 1.2.3"`,
		"kvctl-get \\- Print a key\n",
		`\&.dots and \en.`,
		".SH EXAMPLES\n.nf\n\\&  kvctl get \\(aqa\\(aq\n",
		".SH FLAGS\n.TP\n.B\n\\&\\-\\-stale\n\\&allow a\n\\&stale read\n",
	} {
		if !strings.Contains(page, want) {
			t.Errorf("page lacks %q:\n%s", want, page)
		}
	}
}

// TestGenerate: every command in the reference gets a page.
func TestGenerate(t *testing.T) {
	for _, reference := range []string{"../../docs/reference/kvd.md", "../../docs/reference/commands.md"} {
		dir := t.TempDir()
		if err := generate("1.2.3", reference, dir); err != nil {
			t.Fatal(err)
		}
		text, _ := os.ReadFile(reference)
		pages, _ := os.ReadDir(dir)
		if want := strings.Count(string(text), "\n\nUsage:\n"); len(pages) != want {
			t.Errorf("%s: got %d pages, want %d", reference, len(pages), want)
		}
	}
}

// FuzzRender: help text never turns into a roff request.
func FuzzRender(f *testing.F) {
	f.Add(sampleHelp)
	allowed := regexp.MustCompile(`^([^.']|\.(TH|SH|PP|TP|BR?|nh|ad|nf|fi)\s)`)
	f.Fuzz(func(t *testing.T, help string) {
		for line := range strings.Lines(render("1.2.3", "kvctl get", help)) {
			if !allowed.MatchString(line) {
				t.Errorf("unexpected request %q", line)
			}
		}
	})
}
