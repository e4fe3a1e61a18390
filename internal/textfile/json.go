package textfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"time"
)

// DecodeJSON decodes UTF-8 text that contains exactly one JSON object. It rejects unknown and duplicate fields.
func DecodeJSON(data []byte, into any) error {
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	if err := dec.Decode(into); errors.Is(err, io.EOF) {
		return errors.New("the file is empty")
	} else if err != nil {
		return explainJSONError(data, err)
	}

	if len(bytes.TrimLeft(data[dec.InputOffset():], " \t\r\n")) > 0 {
		return errors.New("unexpected data after the first object")
	}
	return rejectDuplicateNames(data)
}

// explainJSONError rewrites a decoder error so that it refers to the input rather than to Go types.
func explainJSONError(data []byte, err error) error {
	if syntaxErr, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Errorf("line %d: %w", lineAt(data, syntaxErr.Offset-1), err) // the offset follows the invalid byte
	}
	if typeErr, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return fmt.Errorf("line %d: %w", lineAt(data, typeErr.Offset), ExplainJSONType(err))
	}
	if _, ok := errors.AsType[*time.ParseError](err); ok || strings.HasPrefix(err.Error(), "Time.UnmarshalJSON") {
		return errors.New(`a time must be a string such as "2026-01-31T12:00:00Z"`)
	}
	if text, ok := strings.CutPrefix(err.Error(), "json: "); ok {
		return errors.New(text)
	}
	return err
}

func lineAt(data []byte, offset int64) int {
	end := min(offset, int64(len(data)))
	return 1 + bytes.Count(data[:end], []byte("\n"))
}

// rejectDuplicateNames rejects an object with the same name twice. encoding/json would use the last one and drop the
// others. Names are compared case-insensitively, as in encoding/json.
func rejectDuplicateNames(data []byte) error {
	names := make([][]byte, 0, 16) // of all enclosing objects
	starts := make([]int, 0, 8)    // for each of these objects, the index of its first name
	var previous []byte
	for offset, token := range jsonTokens(data) {
		switch token[0] {
		case '{':
			starts = append(starts, len(names))
		case '}':
			names = names[:starts[len(starts)-1]]
			starts = starts[:len(starts)-1]
		case ':':
			// The search is short, because the decoder has rejected unknown names.
			name := unquote(previous)
			if slices.ContainsFunc(names[starts[len(starts)-1]:], func(other []byte) bool { return bytes.EqualFold(name, other) }) {
				return fmt.Errorf("line %d: duplicate field %q", lineAt(data, offset), name)
			}
			names = append(names, name)
		}
		previous = token
	}
	return nil
}

// RejectJSONNulls rejects null in data that DecodeJSON has accepted. encoding/json treats null as an absent field, although it usually
// stands for a missing variable or NaN. Only the fields at the top level may be null, because that is how Go encodes an empty list.
func RejectJSONNulls(data []byte) error {
	depth := 0
	var previous, name []byte
	for offset, token := range jsonTokens(data) {
		switch c := token[0]; {
		case c == '{', c == '[':
			depth++
		case c == '}', c == ']':
			depth--
		case c == ':':
			name = previous
		case c != 'n', depth <= 1:
		case previous[0] == ':':
			return fmt.Errorf("line %d: %q is null: set a value, or omit the field", lineAt(data, offset), unquote(name))
		default:
			return fmt.Errorf("line %d has null in a list", lineAt(data, offset))
		}
		previous = token
	}
	return nil
}

// jsonTokens yields the strings of valid JSON with their quotes, and singly all other bytes except whitespace, each with its offset.
// Unlike json.Decoder.Token, it does not allocate.
func jsonTokens(data []byte) iter.Seq2[int64, []byte] {
	return func(yield func(int64, []byte) bool) {
		for i := 0; i < len(data); i++ {
			start := i
			if data[i] == '"' {
				end, _ := ScanJSONString(data[i:])
				i += end
			}
			if data[start] > ' ' && !yield(int64(start), data[start:i+1]) {
				return
			}
		}
	}
}

// unquote returns the text of a valid JSON string.
func unquote(token []byte) []byte {
	if bytes.IndexByte(token, '\\') < 0 {
		return token[1 : len(token)-1]
	}
	var text string
	_ = json.Unmarshal(token, &text) // the token is valid
	return []byte(text)
}

// ScanJSONString returns the index of the closing quote of the string that data starts with, and the string's length, in which
// an escape sequence counts as one byte.
func ScanJSONString(data []byte) (end, length int) {
	end = 1
	for end < len(data) && data[end] != '"' {
		length++
		switch {
		case data[end] != '\\':
			end++
		case end+1 < len(data) && data[end+1] == 'u':
			end += len(`\u0000`)
		default:
			end += len(`\n`)
		}
	}
	return end, length
}
