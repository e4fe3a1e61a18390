package helptext

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// TestWrap: paragraphs and definitions are reflowed, and code is left alone.
func TestWrap(t *testing.T) {
	for text, want := range map[string]string{
		"one\ntwo three four five six\n\nseven":      "one two three four\nfive six\n\nseven\n",
		"  a  one two three four\n     five\n  b  x": "  a  one two three\n     four five\n  b  x\n",
		"Run:\n  tool put some/long/key value":       "Run:\n  tool put some/long/key value\n",
		"  tool get key   # prints the value":        "  tool get key   # prints the value\n",
		"see docs/a-very-long-page-name.md now":      "see\ndocs/a-very-long-page-name.md\nnow\n",
	} {
		if got := Wrap(text, 20); got != want {
			t.Errorf("Wrap(%q): got %q, want %q", text, got, want)
		}
	}
}

// FuzzWrap: wrapping changes only whitespace.
func FuzzWrap(f *testing.F) {
	f.Add("one two\n\n  a  b c\n     d\n  code", 5)
	f.Fuzz(func(t *testing.T, text string, width int) {
		if got, want := strings.Fields(Wrap(text, width)), strings.Fields(text); !slices.Equal(got, want) {
			t.Errorf("got words %q, want %q", got, want)
		}
	})
}

// TestWidth: $COLUMNS sets the width within bounds, and invalid values are ignored.
func TestWidth(t *testing.T) {
	for columns, want := range map[string]int{"": defaultWidth, "x": defaultWidth, "-1": defaultWidth, "72": 72, "1": minWidth, "500": maxWidth} {
		if got := Width(io.Discard, columns); got != want {
			t.Errorf("COLUMNS=%s: got %d, want %d", columns, got, want)
		}
	}
}

// TestRender: groups appear in order, followed by the ungrouped commands or flags.
func TestRender(t *testing.T) {
	run := func(*cobra.Command, []string) {}
	root := &cobra.Command{Use: "tool", Short: "Manage keys"}
	root.AddGroup(&cobra.Group{ID: "keys", Title: "Key Commands"})
	root.AddCommand(
		&cobra.Command{Use: "get", Short: "Print the value of a key to standard output", GroupID: "keys", Run: run},
		&cobra.Command{Use: "about", Short: "Print the version", Run: run},
		&cobra.Command{Use: "secret", Hidden: true, Run: run},
	)
	for _, name := range []string{"a", "b", "c"} {
		root.Flags().Bool(name, false, "enable "+name)
	}
	GroupFlags(root, "Storage", "c")
	GroupFlags(root, "Network", "b")
	const want = `Manage keys.

Usage:
  tool [command]

Key Commands:
  get          Print the value of a key to
               standard output

Other Commands:
  about        Print the version

Storage:
      --c   enable c

Network:
      --b   enable b

Flags:
      --a   enable a

Use "tool [command] --help" for more information
about a command.
`
	if got := Render(root, 48); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}
