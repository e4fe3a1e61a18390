package helptext

import (
	"regexp"
	"strings"
	"unicode/utf8"
)

// definitionTerm matches the first column of an indented row, including the two or more spaces after it.
var definitionTerm = regexp.MustCompile(`^ +\S+( \S+)*  +`)

// Wrap reflows text to width columns, and ends it with a newline.
//
// Consecutive unindented lines form a paragraph. An indented row with two columns, such as "  term   definition", wraps
// within its second column, together with the lines aligned below that column. Other indented lines are code, and stay
// as they are, as do rows whose second column is a # comment.
func Wrap(text string, width int) string {
	var out strings.Builder
	lines := strings.Split(strings.TrimRight(text, "\n"), "\n")
	for len(lines) > 0 {
		line := lines[0]
		lines = lines[1:]

		term := definitionTerm.FindString(line)
		body := line[len(term):]
		verbatim := body == "" || body[0] == ' ' || body[0] == '#'
		if verbatim {
			out.WriteString(line + "\n")
			continue
		}

		// Join the continuation lines, which are aligned with the body.
		bodyColumn := utf8.RuneCountInString(term)
		for len(lines) > 0 && lines[0] != "" && indentation(lines[0]) == bodyColumn {
			body += " " + lines[0]
			lines = lines[1:]
		}
		out.WriteString(fill(term, body, width))
	}
	return out.String()
}

func indentation(line string) int { return len(line) - len(strings.TrimLeft(line, " ")) }

// fill returns prefix followed by the words of text, with continuation lines aligned after prefix. It never splits a word.
func fill(prefix, text string, width int) string {
	var out strings.Builder
	out.WriteString(prefix)
	indent := utf8.RuneCountInString(prefix)

	column := indent
	for i, word := range strings.Fields(text) {
		size := utf8.RuneCountInString(word)
		switch {
		case i == 0:
		case column+1+size > width:
			out.WriteString("\n" + strings.Repeat(" ", indent))
			column = indent
		default:
			out.WriteByte(' ')
			column++
		}
		out.WriteString(word)
		column += size
	}
	return out.String() + "\n"
}
