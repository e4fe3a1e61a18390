package cli

import (
	"bytes"
	"testing"
)

func TestTerminalShowsControlCharacters(t *testing.T) {
	for _, c := range []struct{ stored, shown string }{
		{"two\nlines\tand a tab", "two\nlines\tand a tab"},
		{"\x1b[2Jgone", `\x1b[2Jgone`},
		{"M\u00fcnchen \u65e5\u672c \U0001f468\u200d\U0001f469", "M\u00fcnchen \u65e5\u672c \U0001f468\u200d\U0001f469"},
		{"\u009b2J", `\u009b2J`}, // the same sequence in one character
		{"\x9b2J \xff", `\x9b2J \xff`},
		{"report\u202efdp.exe", `report\u202efdp.exe`}, // reverses the rest of the line
		{"\u2066a\u2069\u200f\u061c\u2028", `\u2066a\u2069\u200f\u061c\u2028`},
		{"\u05e9\u05dc\u05d5\u05dd", "\u05e9\u05dc\u05d5\u05dd"},
		{"a\rb\x00\x7f", `a\rb\x00\x7f`},
	} {
		var oneWrite, bytewise bytes.Buffer
		if n, err := (&escapingWriter{w: &oneWrite}).Write([]byte(c.stored)); n != len(c.stored) || err != nil {
			t.Errorf("%q: wrote %d, %v", c.stored, n, err)
		}

		w := &escapingWriter{w: &bytewise}
		for i := range len(c.stored) {
			if _, err := w.Write([]byte(c.stored[i : i+1])); err != nil {
				t.Fatal(err)
			}
		}

		if oneWrite.String() != c.shown || bytewise.String() != c.shown {
			t.Errorf("%q is shown as %q, and byte by byte as %q; want %q", c.stored, oneWrite.String(), bytewise.String(), c.shown)
		}
	}
}
