// Package line encodes versions of keys as lines of JSON, which other tools can read, too:
//
//	{"key":"users/1","text":"ann","create_revision":7,"mod_revision":9,"version":2}
//	{"key":"users/2","deleted":true,"mod_revision":11}
//	{"key":"trial/1","text":"on","create_revision":8,"mod_revision":8,"version":1,"ttl_ms":60000,"expires":"2030-01-02T03:04:05.678Z"}
//
// The fields have the same names as in the output of kvctl -o json. A key that is not valid UTF-8 is in key_base64, and such
// a value is in value, both in base64. A TTL keeps running in a file, so a line has the time at which it expires.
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

	"github.com/kvd-io/kvd/client"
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
	Expiry         *client.Expiry // nil without a TTL; Leased is not stored
	Deleted        bool           // the key was deleted at ModRevision, and has no value
}

// FromKeyValue returns the line of a key that was read from a cluster.
func FromKeyValue(kv client.KeyValue) *KeyVersion {
	return &KeyVersion{
		Key:            kv.Key,
		Value:          kv.Value,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          kv.Lease,
		Expiry:         kv.Expiry,
	}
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
	TTLMs          *int64  `json:"ttl_ms,omitempty"`
	Expires        string  `json:"expires,omitempty"`
	LeftMs         *int64  `json:"left_ms,omitempty"` // written by kvctl -o json instead of Expires
	Owner          string  `json:"owner,omitempty"`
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

	b = appendNonZero(b, "create_revision", l.CreateRevision)
	b = appendNonZero(b, "mod_revision", l.ModRevision)
	b = appendNonZero(b, "version", l.Version)
	if l.Lease != 0 {
		b = append(b, `,"lease":"`...)
		b = strconv.AppendUint(b, l.Lease, 16)
		b = append(b, '"')
	}
	if l.Expiry != nil {
		b = appendExpiry(b, l.Expiry)
	}
	return append(b, "}\n"...)
}

// appendNonZero appends a numeric JSON field, unless its value is 0.
func appendNonZero(b []byte, name string, value uint64) []byte {
	if value == 0 {
		return b
	}
	b = append(b, `,"`...)
	b = append(b, name...)
	b = append(b, `":`...)
	return strconv.AppendUint(b, value, 10)
}

func appendBase64(b, data []byte) []byte {
	b = append(b, '"')
	b = base64.StdEncoding.AppendEncode(b, data)
	return append(b, '"')
}

// appendString appends s as a JSON string. It is faster than json.Marshal in the common case where nothing needs escaping.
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

	b = append(b, '"')
	b = append(b, s...)
	return append(b, '"')
}

// Decode decodes a line. Unknown fields are errors, so that no data is lost silently.
func Decode(data []byte) (*KeyVersion, error) {
	var fields jsonFields
	if err := decodeStrict(data, &fields); err != nil {
		return nil, err
	}

	kv := &KeyVersion{
		CreateRevision: fields.CreateRevision,
		ModRevision:    fields.ModRevision,
		Version:        fields.Version,
		Deleted:        fields.Deleted,
	}
	switch {
	case fields.Key != nil && fields.KeyBase64 != nil:
		return nil, errors.New(`both "key" and "key_base64" are set`)
	case fields.Key != nil:
		kv.Key = *fields.Key
	case fields.KeyBase64 != nil:
		kv.Key = string(*fields.KeyBase64)
	}
	if kv.Key == "" {
		return nil, errors.New(`missing key: set "key" to a string`)
	}

	if fields.ValueBase64 != nil {
		if fields.Value != nil && !bytes.Equal(*fields.Value, *fields.ValueBase64) {
			return nil, fmt.Errorf(`"value" and "value_base64" of %.40q differ: omit one`, kv.Key)
		}
		fields.Value = fields.ValueBase64
	}
	switch {
	case fields.Value != nil:
		kv.Value = *fields.Value
		if fields.Text != nil && string(kv.Value) != *fields.Text {
			return nil, fmt.Errorf(`"text" and "value" of %.40q differ: omit one ("value" is base64)`, kv.Key)
		}
	case fields.Text != nil:
		kv.Value = []byte(*fields.Text)
	case !fields.Deleted:
		return nil, fmt.Errorf(`%.40q has no value: set "text", or "value" in base64`, kv.Key)
	}

	if fields.Lease != "" {
		lease, err := strconv.ParseUint(fields.Lease, 16, 64)
		if err != nil {
			return nil, fmt.Errorf("invalid lease ID %q for %.40q", fields.Lease, kv.Key)
		}
		kv.Lease = lease
	}

	if fields.TTLMs != nil || fields.Expires != "" || fields.LeftMs != nil {
		expiry, err := fields.expiry()
		if err != nil {
			return nil, fmt.Errorf("invalid TTL for %.40q: %w", kv.Key, err)
		}
		kv.Expiry = expiry
	}
	return kv, nil
}

// decodeStrict decodes one JSON object. Unknown fields, and data after the object, are errors.
func decodeStrict(data []byte, dst any) error {
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	err := dec.Decode(dst)

	var typeErr *json.UnmarshalTypeError
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the line is truncated")
	case errors.As(err, new(base64.CorruptInputError)):
		return errors.New(`invalid base64 in "value" or "key_base64": use "text" or "key" for plain text`)
	case errors.As(err, &typeErr):
		if typeErr.Field == "" || typeErr.Type.Kind() == reflect.Bool {
			return textfile.ExplainJSONType(err)
		}
		want := "a string"
		switch typeErr.Type.Kind() {
		case reflect.Uint64:
			want = "a revision"
		case reflect.Int64:
			want = "a number of milliseconds"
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
