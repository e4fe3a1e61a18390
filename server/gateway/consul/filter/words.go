package filter

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// wordKind is the type of a word.
type wordKind byte

const (
	endOfText  wordKind = iota
	bareWord            // a selector, a keyword, a number, or text without quotes
	quotedWord          // text
	symbol              // ( ) == !=
)

// word is a token of an expression.
type word struct {
	kind wordKind
	text string   // without quotes
	path []string // a bare word parsed as a selector: Meta.os and Meta["os"] are [Meta os]
}

func (w word) String() string {
	if w.kind == endOfText {
		return "end of the filter"
	}
	return strconv.Quote(w.text)
}

// is reports whether the word is the given keyword or symbol.
func (w word) is(text string) bool {
	unquoted := w.kind == bareWord || w.kind == symbol
	return unquoted && w.text == text
}

const blanks = " \t\r\n"

// splitWords returns the words of an expression.
func splitWords(text string) (words []word, err error) {
	for {
		text = strings.TrimLeft(text, blanks)
		if text == "" {
			return words, nil
		}

		var w word
		switch {
		case text[0] == '(' || text[0] == ')':
			w = word{kind: symbol, text: text[:1]}
			text = text[1:]
		case strings.HasPrefix(text, "==") || strings.HasPrefix(text, "!="):
			w = word{kind: symbol, text: text[:2]}
			text = text[2:]
		case text[0] == '"' || text[0] == '`':
			w.kind = quotedWord
			w.text, text, err = unquote(text)
		default:
			w, text, err = splitBareWord(text)
		}
		if err != nil {
			return nil, err
		}
		words = append(words, w)
	}
}

// unquote returns the value of the string literal at the start of rest, and the text after it.
func unquote(rest string) (text, after string, err error) {
	literal, err := strconv.QuotedPrefix(rest)
	if err != nil {
		return "", "", errors.New("Unterminated string literal") //nolint:staticcheck // Consul's text
	}
	text, err = strconv.Unquote(literal)
	return text, rest[len(literal):], err
}

// splitBareWord returns the bare word at the start of text, and the text after it.
func splitBareWord(text string) (w word, after string, err error) {
	w.kind = bareWord
	after = text
	for {
		name := after
		if n := strings.IndexFunc(after, func(r rune) bool { return !isNameRune(r) }); n >= 0 {
			name = after[:n]
		}
		if name == "" {
			return w, "", fmt.Errorf("unexpected %q: values with characters other than letters and digits need quotes", firstChar(after))
		}
		w.path = append(w.path, name)
		after = after[len(name):]

		// Parse index expressions such as ["os"].
		for strings.HasPrefix(after, "[") {
			key, rest, err := unquote(strings.TrimLeft(after[1:], blanks))
			rest = strings.TrimLeft(rest, blanks)
			if err != nil || !strings.HasPrefix(rest, "]") {
				return w, "", errors.New("Invalid index") //nolint:staticcheck // Consul's text
			}
			w.path = append(w.path, key)
			after = rest[1:]
		}

		if !strings.HasPrefix(after, ".") {
			w.text = text[:len(text)-len(after)]
			return w, after, nil
		}
		after = after[1:]
	}
}

func isNameRune(r rune) bool {
	isLetter := (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z')
	isDigit := r >= '0' && r <= '9'
	return isLetter || isDigit || strings.ContainsRune("_/-", r)
}

func firstChar(text string) string {
	for _, r := range text {
		return string(r)
	}
	return ""
}
