package gateway

import (
	"bytes"
	"encoding/json"
	"io"
)

// JSONArray streams an array element by element. Its output matches json.Encoder's, except for the final newline.
type JSONArray struct {
	out       io.Writer
	pending   bytes.Buffer
	encoder   *json.Encoder
	lineBreak string // before each element
	started   bool
}

// NewJSONArray returns an empty array. indent and escapeHTML are as for json.Encoder.
func NewJSONArray(out io.Writer, indent string, escapeHTML bool) *JSONArray {
	a := &JSONArray{out: out}
	a.encoder = json.NewEncoder(&a.pending)
	a.encoder.SetEscapeHTML(escapeHTML)
	a.encoder.SetIndent(indent, indent)
	if indent != "" {
		a.lineBreak = "\n" + indent
	}
	a.pending.WriteByte('[')
	return a
}

// IsEmpty reports whether no element has been added, in which case nothing has been written.
func (a *JSONArray) IsEmpty() bool { return !a.started }

// Add appends an element.
func (a *JSONArray) Add(element any) error {
	if a.started {
		a.pending.WriteByte(',')
	}
	a.started = true

	a.pending.WriteString(a.lineBreak)
	if err := a.encoder.Encode(element); err != nil {
		return err
	}
	// Drop the newline that Encode appends.
	a.pending.Truncate(a.pending.Len() - len("\n"))

	if a.pending.Len() < chunkBytes {
		return nil
	}
	return a.flush()
}

// End closes the array, and appends the rest of the document.
func (a *JSONArray) End(rest string) error {
	if a.started && a.lineBreak != "" {
		a.pending.WriteByte('\n')
	}
	a.pending.WriteString("]" + rest)
	return a.flush()
}

func (a *JSONArray) flush() error {
	_, err := a.pending.WriteTo(a.out)
	// A request that waits for its next page must not keep the buffer of a large element.
	if a.pending.Cap() > 2*chunkBytes {
		a.pending = bytes.Buffer{}
	}
	return err
}
