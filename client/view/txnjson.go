package view

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/kvd-io/kvd/internal/textfile"
)

func decodeJSON(data []byte, into *Txn) error {
	if err := textfile.DecodeJSON(data, into); err != nil {
		return err
	}
	if !bytes.Contains(data, []byte("null")) {
		return nil
	}
	return rejectJSONNulls(data)
}

// rejectJSONNulls rejects null, which encoding/json treats as an absent field, although it usually stands for a missing variable or
// NaN. Only the lists at the top level may be null, because that is how Go encodes an empty one.
func rejectJSONNulls(data []byte) error {
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.UseNumber()
	depth := 0
	var previous json.Token
	for {
		token, err := dec.Token()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		switch token {
		case json.Delim('{'), json.Delim('['):
			depth++
		case json.Delim('}'), json.Delim(']'):
			depth--
		}
		if token != nil || depth == 1 {
			previous = token
			continue
		}

		line := 1 + bytes.Count(data[:dec.InputOffset()], []byte("\n"))
		if field, ok := previous.(string); ok {
			return fmt.Errorf("line %d: %q is null: set a value, or omit the field", line, field)
		}
		return fmt.Errorf("line %d has null in a list", line)
	}
}
