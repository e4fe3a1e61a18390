package jsonapi

import (
	"bytes"
	"encoding/base64"
	"unicode/utf8"
)

// ValueForm selects the fields that carry a value. The zero value has "value_base64", and "text" too if the value is UTF-8.
type ValueForm struct {
	// Once selects only the shorter of those two fields.
	Once bool
	// HasValueField repeats "value_base64" in "value". A transaction reads that field as plain text, so writing it back would store the
	// encoding. Only kvctl's JSON output has it, and HTTP responses below level.NoValueField. Otherwise keys and tickets have null, on
	// which the Python client of 1.5 fails. It would take a missing field for an empty value.
	HasValueField bool
	// Defer, if set, returns placeholders for both encodings of a value, which the caller replaces when it sends the JSON.
	Defer func(value []byte) (text, encoded string)
}

// AllFields is the form of kvctl's JSON output.
var AllFields = ValueForm{HasValueField: true}

// fields returns the fields "text" and "value_base64", or nil for one that is omitted.
func (f ValueForm) fields(value []byte) (text, encoded *string) {
	hasText := f.hasText(value)
	return f.encode(value, hasText, !hasText || !f.Once /* hasBase64 */)
}

// oneField is like fields for the objects that have only one of them in any form.
func (f ValueForm) oneField(value []byte) (text *string, encoded string) {
	hasText := f.hasText(value)
	text, fallback := f.encode(value, hasText, !hasText /* hasBase64 */)
	if hasText {
		return text, ""
	}
	return nil, *fallback
}

func (f ValueForm) hasText(value []byte) bool {
	if f.Once && escapedLen(value) > base64.StdEncoding.EncodedLen(len(value)) {
		return false
	}
	return utf8.Valid(value)
}

func (f ValueForm) encode(value []byte, hasText, hasBase64 bool) (text, encoded *string) {
	var asText, asBase64 string
	isDeferred := f.Defer != nil && len(value) > 0
	if isDeferred {
		asText, asBase64 = f.Defer(value)
	}
	if hasText {
		if !isDeferred {
			asText = string(value)
		}
		text = &asText
	}
	if hasBase64 {
		if !isDeferred {
			asBase64 = base64.StdEncoding.EncodeToString(value)
		}
		encoded = &asBase64
	}
	return text, encoded
}

// valueField returns the field "value", or nil.
func (f ValueForm) valueField(encoded *string) *string {
	if f.HasValueField {
		return encoded
	}
	return nil
}

// escapeBytes has what a byte adds to a JSON string beyond itself.
var escapeBytes = func() (added [256]uint8) {
	for b := range byte(' ') {
		added[b] = uint8(len(`\u0000`) - 1)
	}
	for _, b := range []byte("\"\\\b\f\n\r\t") {
		added[b] = 1
	}
	return added
}()

// escapedLen returns the length of a text as a JSON string, without the quotes.
func escapedLen(text []byte) int {
	size := len(text)
	for _, b := range text {
		size += int(escapeBytes[b])
	}
	for _, separator := range [...]string{"\u2028", "\u2029"} {
		size += bytes.Count(text, []byte(separator)) * (len(`\u2028`) - len(separator))
	}
	return size
}
