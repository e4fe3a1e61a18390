package kvdpb

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// DisplayName returns the name of a kind of grant in commands and messages.
func (x Grant_Kind) DisplayName() string {
	return strings.ToLower(strings.TrimPrefix(x.String(), "KIND_"))
}

// AppliesToKeys reports whether grants of the kind have a prefix. The others are for the cluster as a whole.
func (x Grant_Kind) AppliesToKeys() bool {
	return (x >= Grant_KIND_READ && x <= Grant_KIND_AUDIT) || x == Grant_KIND_CREATE
}

// DisplayText formats the grant for display: "read shop/", "write =shop/open" for a single key, or "admin".
func (x *Grant) DisplayText() string {
	switch {
	case !x.Kind.AppliesToKeys():
		return x.Kind.DisplayName()
	case x.Exact:
		return x.Kind.DisplayName() + " =" + KeyText(x.Prefix)
	default:
		return x.Kind.DisplayName() + " " + KeyText(x.Prefix)
	}
}

// KeyText formats a key or prefix for display. It is quoted only if it is empty or would be ambiguous.
func KeyText(key []byte) string {
	needsQuotes := func(r rune) bool {
		return r == ' ' || r == '"' || r == ',' || !unicode.IsPrint(r)
	}

	text := string(key)
	if text == "" || !utf8.ValidString(text) || strings.ContainsFunc(text, needsQuotes) {
		return strconv.Quote(text)
	}
	return text
}
