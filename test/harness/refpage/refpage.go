// Package refpage builds and checks the generated pages in docs/reference.
//
// A page has a handwritten introduction, and is generated from its first section heading onward. Generators are tests
// named TestReference*, so they can use unexported names and stay out of the binaries. "make docs" runs them with
// MANUAL=write, which updates the pages instead of comparing them.
//
// This package is not a stable API; see docs/internals/formats.md.
package refpage

import (
	"os"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/helptext"
)

const (
	lineWidth = 120
	helpWidth = 100
)

// Page is the generated part of a page. It must start with a Section.
type Page struct {
	text   strings.Builder
	inList bool
}

// Section adds a second-level heading.
func (p *Page) Section(title string) { p.block("## " + title) }

// Subsection adds a third-level heading.
func (p *Page) Subsection(title string) { p.block("### " + title) }

// Text adds wrapped paragraphs, which are separated by blank lines in text.
func (p *Page) Text(text string) {
	for paragraph := range strings.SplitSeq(text, "\n\n") {
		if strings.TrimSpace(paragraph) != "" {
			p.block(wrap("", paragraph))
		}
	}
}

// Item adds a wrapped list item. Top-level items have depth 0.
func (p *Page) Item(depth int, text string) {
	if !p.inList {
		p.text.WriteByte('\n')
	}
	p.text.WriteString(wrap(strings.Repeat("  ", depth)+"- ", text) + "\n")
	p.inList = true
}

// Code adds a code block.
func (p *Page) Code(language, code string) {
	p.block("```" + language + "\n" + strings.Trim(code, "\n") + "\n```")
}

// Commands adds the help of cmd and its subcommands. Inherited flags appear only under the command that defines them.
func (p *Page) Commands(cmd *cobra.Command) {
	if cmd.HasParent() && cmd.Parent().HasParent() {
		p.Subsection(cmd.CommandPath())
	} else {
		p.Section(cmd.CommandPath())
	}
	help := helptext.Render(cmd, helpWidth)
	if cmd.HasParent() {
		help, _, _ = strings.Cut(help, "\nGlobal Flags:")
	}
	p.Code("", help)
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			p.Commands(sub)
		}
	}
}

// Check fails the test if the generated part of the file differs from p. With MANUAL=write, it updates the file instead.
func (p *Page) Check(t testing.TB, file string) {
	t.Helper()
	got, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	intro, _, _ := strings.Cut(string(got), "\n## ")
	want := intro + p.text.String()
	if string(got) == want {
		return
	}
	if os.Getenv("MANUAL") != "write" {
		t.Errorf("%s is out of date: run 'make docs'", file)
		return
	}
	if err := os.WriteFile(file, []byte(want), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (p *Page) block(text string) {
	p.text.WriteString("\n" + text + "\n")
	p.inList = false
}

// wrap fills lines with text. The first line starts with prefix, and the others are indented to match.
func wrap(prefix, text string) string {
	var done strings.Builder
	line, separator := prefix, ""
	for word := range strings.FieldsSeq(text) {
		if separator != "" && utf8.RuneCountInString(line+separator+word) > lineWidth {
			done.WriteString(line + "\n")
			line, separator = strings.Repeat(" ", len(prefix)), ""
		}
		line += separator + word
		separator = " "
	}
	return done.String() + line
}
