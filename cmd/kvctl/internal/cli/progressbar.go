package cli

import (
	"fmt"
	"io"
	"strings"
	"time"
)

const (
	// minBarWidth and maxBarWidth bound the number of characters in a bar.
	minBarWidth = 10
	maxBarWidth = 40
	// redrawInterval is the minimum time between two updates on a terminal.
	redrawInterval = 100 * time.Millisecond
	// clearLine moves the cursor to the start of the line and erases the line.
	clearLine = "\r\x1b[K"
)

// ProgressBar shows the progress of a long operation: as a bar on a terminal, elsewhere as a line every ReprintInterval.
type ProgressBar struct {
	w         io.Writer
	label     string
	lastDrawn time.Time
}

// NewProgressBar returns a bar that prints to w, after label.
func NewProgressBar(w io.Writer, label string) *ProgressBar {
	return &ProgressBar{w: w, label: label, lastDrawn: time.Now()}
}

// Show displays the completed fraction, followed by text. Pass a negative fraction if it is unknown.
func (m *ProgressBar) Show(fraction float64, text string) {
	onTerminal := IsTerminal(m.w)
	interval := ReprintInterval
	if onTerminal {
		interval = redrawInterval
	}
	if time.Since(m.lastDrawn) < interval {
		return
	}
	m.lastDrawn = time.Now()

	if !onTerminal {
		fmt.Fprintf(m.w, "%s%s  %s\n", m.label, percentText(fraction), text)
		return
	}

	w := unescaped(m.w)
	// Leave the last column empty: some terminals wrap as soon as it is written.
	columns := terminalColumns(w) - 1
	fmt.Fprint(w, clearLine+barLine(m.label, fraction, text, columns))
}

// barLine renders a line at most columns wide, because a wrapped line cannot be redrawn. To fit, it first shrinks the bar,
// then omits it, and finally truncates the line.
func barLine(label string, fraction float64, text string, columns int) string {
	oneLine := strings.NewReplacer("\n", " ", "\t", " ")
	label = oneLine.Replace(escapeText(label))
	stats := percentText(fraction) + "  " + oneLine.Replace(escapeText(text))

	bar := ""
	available := columns - textColumns(label+" []"+stats)
	width := min(maxBarWidth, available)
	if fraction >= 0 && width >= minBarWidth {
		full := int(min(fraction, 1) * float64(width))
		bar = " [" + strings.Repeat("#", full) + strings.Repeat("-", width-full) + "]"
	}

	line := label + bar + stats
	used := 0
	for i, r := range line {
		used += textColumns(string(r))
		if used > columns {
			return line[:i]
		}
	}
	return line
}

func percentText(fraction float64) string {
	if fraction < 0 {
		return ""
	}
	return fmt.Sprintf(" %3.0f%%", min(fraction, 1)*100)
}

// Clear removes the bar from a terminal.
func (m *ProgressBar) Clear() {
	if IsTerminal(m.w) {
		fmt.Fprint(unescaped(m.w), clearLine)
	}
}
