// Package line encodes versions of keys as lines of JSON, which other tools can read, too:
//
//	{"key":"users/1","text":"ann","create_revision":7,"mod_revision":9,"version":2}
//	{"key":"users/2","deleted":true,"mod_revision":11}
//
// The fields have the same names as in the output of kvctl -o json. A key that is not valid UTF-8 is in key_base64, and such
// a value is in value, both in base64.
//
// This package is not a stable API; see docs/internals/formats.md.
package line

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/textfile"
)

// KeyVersion is a version of a key. Revisions are below 2^53, so that JSON carries them exactly.
type KeyVersion struct {
	Key            string
	Value          []byte
	CreateRevision uint64
	ModRevision    uint64
	Version        uint64
	Lease          uint64
	Deleted        bool // the key was deleted at ModRevision, and has no value
}

// jsonFields is the JSON object of a line. Decode accepts text, value and value_base64 together, as kvctl -o json writes them.
type jsonFields struct {
	Key            *string `json:"key,omitempty"`
	KeyBase64      *[]byte `json:"key_base64,omitempty"`
	Text           *string `json:"text,omitempty"`
	Value          *[]byte `json:"value,omitempty"`
	ValueBase64    *[]byte `json:"value_base64,omitempty"`
	Deleted        bool    `json:"deleted,omitempty"`
	CreateRevision uint64  `json:"create_revision,omitempty"`
	ModRevision    uint64  `json:"mod_revision,omitempty"`
	Version        uint64  `json:"version,omitempty"`
	Lease          string  `json:"lease,omitempty"` // hexadecimal lease ID
}

// Encode returns a line with its newline.
func Encode(l *KeyVersion) []byte {
	b := make([]byte, 0, len(l.Key)+len(l.Value)+128)
	if utf8.ValidString(l.Key) {
		b = appendString(append(b, `{"key":`...), l.Key)
	} else {
		b = appendBase64(append(b, `{"key_base64":`...), []byte(l.Key))
	}

	switch {
	case l.Deleted:
		b = append(b, `,"deleted":true`...)
	case utf8.Valid(l.Value):
		b = appendString(append(b, `,"text":`...), string(l.Value))
	default:
		b = appendBase64(append(b, `,"value":`...), l.Value)
	}

	for _, n := range []struct {
		name  string
		value uint64
	}{{"create_revision", l.CreateRevision}, {"mod_revision", l.ModRevision}, {"version", l.Version}} {
		if n.value != 0 {
			b = strconv.AppendUint(append(append(append(b, `,"`...), n.name...), `":`...), n.value, 10)
		}
	}
	if l.Lease != 0 {
		b = append(strconv.AppendUint(append(b, `,"lease":"`...), l.Lease, 16), '"')
	}
	return append(b, "}\n"...)
}

func appendBase64(b, data []byte) []byte {
	return append(base64.StdEncoding.AppendEncode(append(b, '"'), data), '"')
}

// appendString appends a string in JSON. It is faster than json.Marshal for strings without escapes, which most are.
func appendString(b []byte, s string) []byte {
	for i := range len(s) {
		if s[i] < ' ' || s[i] == '"' || s[i] == '\\' {
			quoted, err := json.Marshal(s)
			if err != nil {
				panic(err) // cannot happen for a string
			}
			return append(b, quoted...)
		}
	}
	return append(append(append(b, '"'), s...), '"')
}

// Decode decodes a line. Unknown fields are errors, so that no data is lost silently.
func Decode(data []byte) (*KeyVersion, error) {
	var f jsonFields
	if err := decodeStrict(data, &f); err != nil {
		return nil, err
	}

	l := &KeyVersion{CreateRevision: f.CreateRevision, ModRevision: f.ModRevision, Version: f.Version, Deleted: f.Deleted}
	switch {
	case f.Key != nil && f.KeyBase64 != nil:
		return nil, errors.New(`both "key" and "key_base64" are set`)
	case f.Key != nil:
		l.Key = *f.Key
	case f.KeyBase64 != nil:
		l.Key = string(*f.KeyBase64)
	}
	if l.Key == "" {
		return nil, errors.New(`missing key: set "key" to a string`)
	}

	if f.ValueBase64 != nil {
		if f.Value != nil && !bytes.Equal(*f.Value, *f.ValueBase64) {
			return nil, fmt.Errorf(`"value" and "value_base64" of %.40q differ: omit one`, l.Key)
		}
		f.Value = f.ValueBase64
	}
	switch {
	case f.Value != nil:
		l.Value = *f.Value
		if f.Text != nil && string(l.Value) != *f.Text {
			return nil, fmt.Errorf(`"text" and "value" of %.40q differ: omit one ("value" is base64)`, l.Key)
		}
	case f.Text != nil:
		l.Value = []byte(*f.Text)
	case !f.Deleted:
		return nil, fmt.Errorf(`%.40q has no value: set "text", or "value" in base64`, l.Key)
	}

	if f.Lease != "" {
		lease, err := strconv.ParseUint(f.Lease, 16, 64)
		if err != nil {
			return nil, fmt.Errorf("invalid lease ID %q for %.40q", f.Lease, l.Key)
		}
		l.Lease = lease
	}
	return l, nil
}

// decodeStrict decodes one JSON object. Unknown fields, and data after the object, are errors.
func decodeStrict(data []byte, dst any) error {
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	err := dec.Decode(dst)
	switch typeErr := new(json.UnmarshalTypeError); {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the line is truncated")
	case errors.As(err, new(base64.CorruptInputError)):
		return errors.New(`invalid base64 in "value" or "key_base64": use "text" or "key" for plain text`)
	case errors.As(err, &typeErr) && (typeErr.Field == "" || typeErr.Type.Kind() == reflect.Bool):
		return textfile.ExplainJSONType(err)
	case errors.As(err, &typeErr):
		want := "a string"
		if typeErr.Type.Kind() == reflect.Uint64 {
			want = "a revision"
		}
		return fmt.Errorf("%q is a %s: expected %s", typeErr.Field, typeErr.Value, want)
	case err != nil:
		return errors.New(strings.TrimPrefix(err.Error(), "json: "))
	}

	if _, err := dec.Token(); !errors.Is(err, io.EOF) {
		return errors.New("unexpected data after the object: expected one object per line")
	}
	return nil
}
