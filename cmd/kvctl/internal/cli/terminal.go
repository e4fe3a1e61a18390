package cli

import (
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"
	"golang.org/x/text/width"
)

// escapingWriter escapes control characters other than newline and tab, so that stored values cannot control the user's
// terminal, or reorder the text on it. It is safe for concurrent use.
type escapingWriter struct {
	w io.Writer

	mu             sync.Mutex
	incompleteChar []byte // incomplete character at the end of the last Write
	out            []byte
}

func (p *escapingWriter) Write(data []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	in := append(p.incompleteChar, data...)
	p.out = p.out[:0]
	for utf8.FullRune(in) {
		r, size := utf8.DecodeRune(in)
		switch {
		case r == '\n' || r == '\t':
			p.out = append(p.out, in[0])
		case r == utf8.RuneError && size == 1:
			p.out = fmt.Appendf(p.out, `\x%02x`, in[0])
		case unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp):
			quoted := strconv.QuoteRune(r)
			p.out = append(p.out, quoted[1:len(quoted)-1]...)
		default:
			p.out = append(p.out, in[:size]...)
		}
		in = in[size:]
	}
	p.incompleteChar = append([]byte(nil), in...)

	if _, err := p.w.Write(p.out); err != nil {
		return 0, err
	}
	return len(data), nil
}

// escapeText escapes text as an escapingWriter would.
func escapeText(text string) string {
	var b strings.Builder
	_, _ = io.WriteString(&escapingWriter{w: &b}, text) // a Builder never fails
	return b.String()
}

// unescaped returns the writer behind an escapingWriter, for kvctl's own control sequences. It returns other writers
// unchanged.
func unescaped(w io.Writer) io.Writer {
	if e, ok := w.(*escapingWriter); ok {
		return e.w
	}
	return w
}

// IsTerminal reports whether stream (a reader or writer) is a terminal.
func IsTerminal(stream any) bool {
	if w, ok := stream.(io.Writer); ok {
		stream = unescaped(w)
	}
	f, ok := Underlying(stream).(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// defaultColumns is the width of a terminal that does not report its size.
const defaultColumns = 80

// terminalColumns returns the current width of a terminal.
func terminalColumns(w io.Writer) int {
	if f, ok := Underlying(w).(*os.File); ok {
		if columns, _, err := term.GetSize(int(f.Fd())); err == nil && columns > 0 {
			return columns
		}
	}
	return defaultColumns
}

// textColumns returns the display width of text. Wide East Asian characters take two columns.
func textColumns(text string) (columns int) {
	for _, r := range text {
		switch width.LookupRune(r).Kind() {
		case width.EastAsianWide, width.EastAsianFullwidth:
			columns += 2
		default:
			columns++
		}
	}
	return columns
}
