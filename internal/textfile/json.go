package textfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
)

// DecodeJSON decodes a UTF-8 text with one JSON object. Names that the target `into` does not have,
// and names that occur twice, are errors.
func DecodeJSON(data []byte, into any) error {
	if err := rejectDuplicateNames(data); err != nil {
		return err
	}
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	if err := dec.Decode(into); errors.Is(err, io.EOF) {
		return errors.New("the file is empty")
	} else if err != nil {
		return explainJSONError(data, err)
	}
	if !errors.Is(dec.Decode(new(any)), io.EOF) {
		return errors.New("unexpected data after the first object")
	}
	return nil
}

// explainJSONError rewrites an error of the decoder in the terms of the text.
func explainJSONError(data []byte, err error) error {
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
	return 1 + bytes.Count(data[:min(offset, int64(len(data)))], []byte("\n"))
}

// rejectDuplicateNames rejects an object with the same name twice. encoding/json would use the last one and drop the
// others. Names are compared case-insensitively, as in encoding/json.
func rejectDuplicateNames(data []byte) error {
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.UseNumber()

	type level struct {
		names map[string]bool // nil in a list
		value bool            // the next token is the value of a name
	}
	var levels []level

	for {
		token, err := dec.Token()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", lineAt(data, dec.InputOffset()), err)
		}

		top := len(levels) - 1
		if name, ok := token.(string); ok && top >= 0 && levels[top].names != nil && !levels[top].value {
			folded := strings.ToLower(name)
			if levels[top].names[folded] {
				return fmt.Errorf("line %d: duplicate field %q", lineAt(data, dec.InputOffset()), name)
			}
			levels[top].names[folded], levels[top].value = true, true
			continue
		}

		if top >= 0 {
			levels[top].value = false
		}
		switch token {
		case json.Delim('{'):
			levels = append(levels, level{names: map[string]bool{}})
		case json.Delim('['):
			levels = append(levels, level{})
		case json.Delim('}'), json.Delim(']'):
			levels = levels[:top]
		}
	}
}
