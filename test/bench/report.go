package main

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"unicode/utf8"
)

func roundToTenth(v float64) float64 { return math.Round(v*10) / 10 }

// printReport prints the rows with printTable, or as JSON with --json. With --check it returns errAimMissed if missed
// is set.
func printReport[T any](o options, list []T, missed bool, printTable func(io.Writer, []T) error) error {
	if o.json {
		printTable = printJSONLines[T]
	}
	if err := printTable(os.Stdout, list); err != nil {
		return err
	}
	if o.checkAims && missed {
		return errAimMissed
	}
	return nil
}

func printJSONLines[T any](w io.Writer, list []T) error {
	enc := json.NewEncoder(w)
	for _, c := range list {
		if err := enc.Encode(c); err != nil {
			return err
		}
	}
	return nil
}

// markdownTable is a Markdown table. The first row has the headings.
type markdownTable [][]string

func (m markdownTable) print(w io.Writer) error {
	widths := make([]int, len(m[0]))
	for _, r := range m {
		for i, c := range r {
			widths[i] = max(widths[i], utf8.RuneCountInString(c))
		}
	}

	var b strings.Builder
	for i, r := range m {
		for j, c := range r {
			align := "%*s"
			if j == 0 {
				align = "%-*s"
			}
			fmt.Fprintf(&b, "| "+align+" ", widths[j], c)
		}
		b.WriteString("|\n")
		if i > 0 {
			continue
		}

		for j, width := range widths {
			line, end := strings.Repeat("-", width+1), ":"
			if j == 0 {
				end = "-"
			}
			b.WriteString("|" + line + end)
		}
		b.WriteString("|\n")
	}

	_, err := io.WriteString(w, b.String())
	return err
}

// compact returns the table without padding, as docs/internals/benchmarks.md has it.
func (m markdownTable) compact() string {
	var b strings.Builder
	for i, r := range m {
		b.WriteString("| " + strings.Join(r, " | ") + " |\n")
		if i == 0 {
			b.WriteString("|---|" + strings.Repeat("---:|", len(r)-1) + "\n")
		}
	}
	return b.String()
}

// formatNumber formats a number with thousands separators.
func formatNumber(v float64) string {
	s := fmt.Sprintf("%.0f", v)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

func formatLatency(us float64) string { return fmt.Sprintf("%.1f ms", us/1000) }

func formatMiB(bytes int64) string { return fmt.Sprintf("%.0f MiB", float64(bytes)/(1<<20)) }
