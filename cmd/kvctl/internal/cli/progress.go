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
	printed    map[string]printedLine // last printed lines, keyed by DoneText or, if that is empty, by State
	message    string
}

// ProgressLine describes one operation, such as the move of a replica.
type ProgressLine struct {
	Text     string // empty if another line covers this operation
	State    string // if this changes, the line is printed immediately
	Amount   string // if this changes, the line is printed again after ReprintInterval
	DoneText string // if set, printed once the operation is no longer listed

	Subject string
	Unknown bool // Subject's operations cannot be listed now, so none is reported as done
}

// printedLine is the state of a ProgressLine when it was last printed.
type printedLine struct {
	state     string
	amount    string
	doneText  string
	subject   string
	printedAt time.Time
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
	p.printChanges(lines)
}

// printChanges prints how lines differ from those of the previous call, for output that cannot be redrawn. Callers list only
// running operations, so the end of one is inferred from its absence. For example, successive calls for one move print:
//
//	State      Amount   output
//	starting            Text
//	copying    1 MiB    Text, because the state has changed
//	copying    2 MiB    nothing, unless ReprintInterval has passed
//	(not listed)        DoneText
func (p *Progress) printChanges(lines []ProgressLine) {
	current := map[string]printedLine{}
	for _, line := range lines {
		key := cmp.Or(line.DoneText, line.State)
		last, ok := p.printed[key]
		if line.Text == "" {
			if _, shown := current[key]; ok && !shown {
				current[key] = last
			}
			continue
		}

		stateChanged := !ok || last.state != line.State
		reprintDue := last.amount != line.Amount && time.Since(last.printedAt) >= ReprintInterval
		if stateChanged || reprintDue {
			fmt.Fprintln(p.w, line.Text)
			last = printedLine{
				state:     line.State,
				amount:    line.Amount,
				doneText:  line.DoneText,
				subject:   line.Subject,
				printedAt: time.Now(),
			}
		}
		current[key] = last
	}

	// Report the operations that have finished since the last call.
	for key, last := range p.printed {
		_, listed := current[key]
		if listed || last.doneText == "" {
			continue
		}
		mayBeRunning := slices.ContainsFunc(lines, func(l ProgressLine) bool { return l.Unknown && l.Subject == last.subject })
		if mayBeRunning {
			current[key] = last
			continue
		}
		fmt.Fprintln(p.w, last.doneText)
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
		// Move the cursor up, and erase to the end of the screen.
		fmt.Fprintf(unescaped(p.w), "\x1b[%dA\x1b[J", p.drawnLines)
	}
	p.drawnLines = 0
}
