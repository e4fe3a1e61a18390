package keyfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
)

// responseRE matches the start of "kvctl range -o json" or "etcdctl get -w json" output, even if jq -S has sorted its
// fields.
var responseRE = regexp.MustCompile(`^\s*\{\s*"(header|kvs|more|count|revision)"\s*:`)

// objectReader reads JSON objects, each of which is a key.
type objectReader struct {
	*json.Decoder
	file        *File
	text        *textReader
	beginOffset int64 // offset at which the decoder starts to read the text
	yield       func(Entry) bool

	// format is JSONLines, Consul or Etcd. If it is empty, it is detected from the first object.
	format   string
	keyCount int64
	hasValue bool // at least one etcd key has a value
}

// readJSON streams the keys from any of three layouts, which it tells apart by their first bytes:
//
//	{"key": ...} {"key": ...}     JSON lines, as from kvctl export
//	[{"key": ...}, ...]           an array, as from consul kv export
//	{"kvs": [{"key": ...}, ...]}  a response, as from kvctl range or etcdctl get
func (f *File) readJSON(t *textReader, yield func(Entry) bool) error {
	o := &objectReader{
		file:        f,
		text:        t,
		beginOffset: t.lines.offset - int64(t.Buffered()),
		yield:       yield,
		format:      f.options.Format,
	}
	o.Decoder = json.NewDecoder(t)

	head, _ := t.Peek(64)
	var err error
	switch {
	case responseRE.Match(head):
		err = o.readResponse()
	case bytes.HasPrefix(bytes.TrimSpace(head), []byte("[")):
		err = o.readArray()
	default:
		for err == nil {
			err = o.readObject()
		}
		if err == io.EOF { //nolint:errorlint // a wrapped io.EOF is an error in a key
			return o.checkValues()
		}
	}
	if err != nil {
		return o.withLine(err)
	}

	if _, err := o.Token(); !errors.Is(err, io.EOF) {
		lineNumber := o.text.lines.lineAt(o.beginOffset + o.InputOffset())
		return fmt.Errorf("line %d: unexpected data after the keys: import one file at a time", lineNumber)
	}
	return o.checkValues()
}

// readResponse reads an object that contains an array of keys, and other fields.
func (o *objectReader) readResponse() error {
	if _, err := o.Token(); err != nil {
		return err
	}

	var count json.Number
	for o.More() {
		name, err := o.Token()
		if err != nil {
			return err
		}

		var ignored json.RawMessage
		switch name {
		case "kvs":
			err = o.readArray()
		case "count":
			err = o.Decode(&count)
		case "header":
			o.format = Etcd
			fallthrough
		default:
			err = o.Decode(&ignored)
		}
		if err != nil {
			return err
		}
	}

	if total, err := count.Int64(); err == nil && total > o.keyCount {
		return fmt.Errorf(`the file has only %d of %d keys: export them without a limit, or remove the field "count" to import this part`,
			o.keyCount, total)
	}
	_, err := o.Token() // the closing brace
	return err
}

func (o *objectReader) readArray() error {
	if begin, err := o.Token(); err != nil || begin == nil { // jq writes null for an empty array
		return err
	}
	for o.More() {
		if err := o.readObject(); err != nil {
			return err
		}
	}
	_, err := o.Token() // the end of the array, or an error that made More return false
	return err
}

// readObject reads and yields one key. It returns io.EOF at the end of the input.
func (o *objectReader) readObject() error {
	var raw json.RawMessage
	if err := o.Decode(&raw); err != nil {
		return err
	}
	start := o.beginOffset + o.InputOffset() - int64(len(raw))
	lineNumber := o.text.lines.lineAt(start)
	entry, err := o.parseEntry(raw)
	if err != nil {
		return &lineError{lineNumber, err}
	}

	o.keyCount++
	if o.keyCount == maxKeysWithoutValue {
		if err := o.checkValues(); err != nil {
			return err
		}
	}

	entry.Line = lineNumber
	if !o.yield(entry) {
		return errStopped
	}
	return nil
}

// lineError annotates an error with a line number.
type lineError struct {
	line int
	err  error
}

func (e *lineError) Error() string { return fmt.Sprintf("line %d: %v", e.line, e.err) }
func (e *lineError) Unwrap() error { return e.err }

// withLine adds a line number to JSON decoder errors.
func (o *objectReader) withLine(err error) error {
	var syntax *json.SyntaxError
	switch {
	case errors.As(err, new(*lineError)):
		return err
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("line %d: the file is truncated", o.text.lines.lineAt(o.text.lines.offset))
	case errors.As(err, &syntax):
		return fmt.Errorf("line %d is not valid JSON: %w", o.text.lines.lineAt(o.beginOffset+syntax.Offset-1), err)
	}
	return err
}
