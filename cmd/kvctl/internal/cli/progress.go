package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"
)

// ReprintInterval is how often progress is printed again if the output is not a terminal.
const ReprintInterval = 10 * time.Second

// Progress shows a list of running operations. On a terminal, it redraws the list in place. Elsewhere, it prints a line when
// an operation starts, changes its state or ends.
type Progress struct {
	w          io.Writer
	drawnLines int                    // number of lines on the terminal that the next draw replaces
	printed    map[string]printedLine // last printed lines, by their DoneText, or else by their state
	message    string
}

// ProgressLine describes one operation, such as the move of a replica.
type ProgressLine struct {
	Text     string // empty: another line includes this operation
	State    string // if this changes, the line is printed immediately
	Amount   string // if this changes, the line is printed again after ReprintInterval
	DoneText string // printed when the operation is no longer listed; empty: nothing is printed

	Subject string
	Unknown bool // the operations on Subject cannot be listed now, so none of them counts as done
}

// printedLine is the state of a ProgressLine when it was last printed.
type printedLine struct {
	state, amount, doneText, subject string
	printedAt                        time.Time
}

// NewProgress returns a progress display that prints to w.
func NewProgress(w io.Writer) *Progress { return &Progress{w: w} }

// Show shows the operations that are running now.
func (p *Progress) Show(lines []ProgressLine) {
	if len(lines) > 0 {
		p.message = ""
	}

	if IsTerminal(p.w) {
		var texts []string
		for _, l := range lines {
			if l.Text != "" {
				texts = append(texts, l.Text)
			}
		}
		p.draw(texts)
		return
	}

	current := map[string]printedLine{}
	for _, l := range lines {
		key := cmp.Or(l.DoneText, l.State)
		last, ok := p.printed[key]
		if l.Text == "" {
			if _, shown := current[key]; ok && !shown {
				current[key] = last
			}
			continue
		}

		if !ok || last.state != l.State || (last.amount != l.Amount && time.Since(last.printedAt) >= ReprintInterval) {
			fmt.Fprintln(p.w, l.Text)
			last = printedLine{l.State, l.Amount, l.DoneText, l.Subject, time.Now()}
		}
		current[key] = last
	}

	// Report the operations that have finished since the last call.
	for key, last := range p.printed {
		_, listed := current[key]
		switch {
		case listed || last.doneText == "":
		case slices.ContainsFunc(lines, func(l ProgressLine) bool { return l.Unknown && l.Subject == last.subject }):
			current[key] = last
		default:
			fmt.Fprintln(p.w, last.doneText)
		}
	}
	p.printed = current
}

// ShowMessage shows a single line instead of the operations.
func (p *Progress) ShowMessage(line string) {
	switch {
	case IsTerminal(p.w):
		p.draw([]string{line})
	case line != p.message:
		fmt.Fprintln(p.w, line)
	}
	p.message = line
}

// draw replaces the lines on the terminal.
func (p *Progress) draw(lines []string) {
	p.Clear()
	columns := terminalColumns(unescaped(p.w))
	for _, line := range lines {
		line = escapeText(OneLine(line))
		fmt.Fprintln(p.w, line)
		p.drawnLines += max(1, (textColumns(line)+columns-1)/columns) // a long line wraps
	}
}

// Clear removes the lines from the terminal.
func (p *Progress) Clear() {
	if p.drawnLines > 0 {
		fmt.Fprintf(unescaped(p.w), "\x1b[%dA\x1b[J", p.drawnLines)
	}
	p.drawnLines = 0
}
