package cli

import (
	"bufio"
	"errors"
	"strings"
	"testing"
)

// TestTableRowIsOneLine: a cell cannot add lines to a table, even if its command has not formatted it.
func TestTableRowIsOneLine(t *testing.T) {
	var out strings.Builder
	a := &App{Stdout: bufio.NewWriter(&out)}
	table := a.NewTable("FILE", "KEYS")
	table.AddRow("a\nb", 1)
	table.AddRow(FormatCell("c\r"), 2)
	if err := errors.Join(table.Flush(), a.Stdout.Flush()); err != nil {
		t.Fatal(err)
	}

	want := `FILE    KEYS
"a\nb"  1
"c\r"   2
`
	if out.String() != want {
		t.Errorf("got %q, want %q", &out, want)
	}
}
