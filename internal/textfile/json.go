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

// DecodeJSON decodes UTF-8 text that contains exactly one JSON object. It rejects unknown and duplicate fields.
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

// explainJSONError rewrites a decoder error so that it refers to the input rather than to Go types.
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
	end := min(offset, int64(len(data)))
	return 1 + bytes.Count(data[:end], []byte("\n"))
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
		inObject := top >= 0 && levels[top].names != nil
		expectsName := inObject && !levels[top].value
		if name, ok := token.(string); ok && expectsName {
			folded := strings.ToLower(name)
			if levels[top].names[folded] {
				return fmt.Errorf("line %d: duplicate field %q", lineAt(data, dec.InputOffset()), name)
			}
			levels[top].names[folded] = true
			levels[top].value = true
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
