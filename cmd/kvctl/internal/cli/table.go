package cli

import (
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// columnGap is the number of spaces between columns.
const columnGap = 2

// Table prints aligned columns under headers. It does not use text/tabwriter, which counts color codes as text.
type Table struct {
	app    *App
	rows   [][]any
	widths []int
}

// NewTable starts a table on stdout.
func (a *App) NewTable(headers ...string) *Table {
	cells := make([]any, len(headers))
	for i, header := range headers {
		cells[i] = header
	}
	t := &Table{app: a}
	t.AddRow(cells...)
	return t
}

// AddRow adds a row. Cells of type State are colored. Strings with tabs or newlines are quoted, so that a row is one line.
func (t *Table) AddRow(cells ...any) {
	row := slices.Clone(cells)
	for i, cell := range row {
		if text, ok := cell.(string); ok {
			row[i] = KeyField(text)
		}
	}

	t.rows = append(t.rows, row)
	for i, cell := range row {
		if i == len(t.widths) {
			t.widths = append(t.widths, 0)
		}
		t.widths[i] = max(t.widths[i], cellWidth(cell))
	}
}

func cellWidth(cell any) int { return utf8.RuneCountInString(fmt.Sprint(cell)) }

// Flush aligns and prints the rows added since the last Flush.
func (t *Table) Flush() error {
	rows, widths := t.rows, t.widths
	t.rows, t.widths = nil, nil

	for _, row := range rows {
		for i, cell := range row {
			if state, ok := cell.(State); ok {
				t.app.writeState(state)
			} else {
				fmt.Fprint(t.app.Stdout, cell)
			}
			if i < len(row)-1 {
				padding := widths[i] - cellWidth(cell) + columnGap
				fmt.Fprint(t.app.Stdout, strings.Repeat(" ", padding))
			}
		}
		if err := t.app.Stdout.WriteByte('\n'); err != nil {
			return err
		}
	}
	return nil
}
