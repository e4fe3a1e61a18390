// Package shell formats the commands that messages recommend. People paste them into a shell, and they may contain
// names that another user has chosen. It also finds settings with quotes that a shell should have removed.
package shell

import (
	"errors"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// unprintable replaces a word that messages cannot print. It is a syntax error, so the shell runs nothing.
const unprintable = "(unprintable)"

// plainWordRE matches words that need no quotes in any shell.
var plainWordRE = regexp.MustCompile(`^[A-Za-z0-9/.@_+:-][A-Za-z0-9/.@_+:,=%-]*$`)

// Command returns a command with quoted arguments. name may include flags.
func Command(name string, args ...string) string {
	words := []string{name}
	if slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "-") }) {
		// Keep the command from parsing the arguments as flags.
		words = append(words, "--")
	}
	for _, arg := range args {
		words = append(words, Quote(arg))
	}
	return strings.Join(words, " ")
}

// Quote quotes a text so that a shell reads it as a single word. The result has no backquotes, because messages put
// commands between them.
func Quote(text string) string {
	switch {
	case text == "":
		return `""`
	case plainWordRE.MatchString(text):
		return text
	case !utf8.ValidString(text), strings.ContainsFunc(text, func(r rune) bool { return r == '`' || !unicode.IsPrint(r) }):
		return unprintable
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// CheckUnquoted returns an error if a setting's value begins with a quote character. Shells remove quotes, but 'docker run
// --env-file', lists in Compose files and "export $(cat FILE)" keep them, and may also truncate a value at its first
// space.
func CheckUnquoted(value string) error {
	if strings.HasPrefix(value, `"`) || strings.HasPrefix(value, "'") {
		return errors.New("the value begins with a quote character: remove the quotes, which only a shell would strip")
	}
	return nil
}

// CheckPath is CheckUnquoted for the name of a file or directory, and also rejects surrounding spaces and line endings.
// Lines of a Windows file end in CR LF. With the CR at the end of its name, kvd would create a new file.
func CheckPath(name string) error {
	if strings.TrimSpace(name) != name {
		return errors.New("the value has leading or trailing whitespace: remove it")
	}
	return CheckUnquoted(name)
}
