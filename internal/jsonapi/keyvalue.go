// Package jsonapi defines the JSON output of kvctl and the HTTP API, and parses the transactions that both accept. Scripts
// depend on the field names, so fields may be added but never changed.
package jsonapi

import (
	"encoding/base64"
	"fmt"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
)

// KeyValue is a version of a key.
type KeyValue struct {
	Key       *string `json:"key,omitempty"`        // the key if it is UTF-8
	KeyBase64 string  `json:"key_base64,omitempty"` // the key if it is not UTF-8
	// Value accompanies ValueBase64. It is null, unless ValueForm.HasValueField makes it repeat that.
	Value **string `json:"value,omitempty"`
	// ValueBase64 is absent if the request returns no values, or if ValueForm.Once selects the text.
	ValueBase64 *string `json:"value_base64,omitempty"`
	// Text is the value as text, if it is UTF-8.
	Text           *string `json:"text,omitempty"`
	CreateRevision uint64  `json:"create_revision"`
	ModRevision    uint64  `json:"mod_revision"`
	Version        uint64  `json:"version"`
	// Lease is the ID of the key's lease, or empty.
	Lease string `json:"lease"`
	// TTLMS and LeftMS are set if the key has a TTL: its length, and the time until the key expires.
	TTLMS  *int64 `json:"ttl_ms,omitempty"`
	LeftMS *int64 `json:"left_ms,omitempty"`
	// StalenessMS is set in responses to stale reads of a single key.
	StalenessMS *int64 `json:"staleness_ms,omitempty"`
}

// NewKeyValue converts a version of a key, with or without its value.
func NewKeyValue(kv client.KeyValue, withValue bool, form ValueForm) KeyValue {
	out := KeyValue{
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          LeaseID(kv.Lease),
	}
	if kv.Expiry != nil {
		out.TTLMS = MillisecondsPtr(kv.Expiry.TTL)
		out.LeftMS = MillisecondsPtr(kv.Expiry.Left())
	}
	if utf8.ValidString(kv.Key) {
		out.Key = &kv.Key
	} else {
		out.KeyBase64 = base64.StdEncoding.EncodeToString([]byte(kv.Key))
	}
	if !withValue {
		return out
	}

	out.Text, out.ValueBase64 = form.fields(kv.Value)
	if !form.Once {
		out.Value = new(form.valueField(out.ValueBase64))
	}
	return out
}

// OptionalKeyValue converts kv including its value, or returns nil if kv is nil.
func OptionalKeyValue(kv *client.KeyValue, form ValueForm) *KeyValue {
	if kv == nil {
		return nil
	}
	out := NewKeyValue(*kv, true /* withValue */, form)
	return &out
}

// PrevKeyValue is OptionalKeyValue for a version that a write has replaced. It omits the remaining time, so that a retry of the
// write has the same response.
func PrevKeyValue(kv *client.KeyValue, form ValueForm) *KeyValue {
	out := OptionalKeyValue(kv, form)
	if out != nil {
		out.LeftMS = nil
	}
	return out
}

// TextOrNil returns a value as text, or nil if it is not UTF-8.
func TextOrNil(value []byte) *string {
	if !utf8.Valid(value) {
		return nil
	}
	text := string(value)
	return &text
}

// PrintableName returns a key, or the name of a lock, for fields without a base64 variant. A name that is not UTF-8 is
// quoted.
func PrintableName(key string) string {
	if !utf8.ValidString(key) {
		return strconv.Quote(key)
	}
	return key
}

// ParsePrintableName is the inverse of PrintableName.
func ParsePrintableName(text string) string {
	if name, err := strconv.Unquote(text); err == nil && !utf8.ValidString(name) {
		return name
	}
	return text
}

// PrintableNames calls PrintableName for each key.
func PrintableNames(keys []string) []string {
	texts := make([]string, len(keys))
	for i, key := range keys {
		texts[i] = PrintableName(key)
	}
	return texts
}

// LeaseID returns the ID of a lease in hexadecimal, or "" for 0. In JSON, it is a string, because JSON numbers are
// exact only up to 2^53.
func LeaseID(id uint64) string {
	if id == 0 {
		return ""
	}
	return strconv.FormatUint(id, 16)
}

// ParseLease parses the result of LeaseID.
func ParseLease(text string) (uint64, error) {
	id, err := strconv.ParseUint(text, 16, 64)
	if err != nil || id == 0 {
		return 0, fmt.Errorf("invalid lease ID %q: use the ID returned when the lease was granted", text)
	}
	return id, nil
}

// MillisecondsPtr converts a duration to milliseconds for an optional field.
func MillisecondsPtr(d time.Duration) *int64 {
	ms := d.Milliseconds()
	return &ms
}

// PutResponse is the response to a put.
type PutResponse struct {
	Revision uint64    `json:"revision"`
	Prev     *KeyValue `json:"prev,omitempty"`
}

// DeleteResponse is the response to a delete.
type DeleteResponse struct {
	Deleted  uint64    `json:"deleted"`
	Revision uint64    `json:"revision"`
	Prev     *KeyValue `json:"prev,omitempty"`
}

// IncrementResponse is the new value of a key after an increment.
type IncrementResponse struct {
	Number int64 `json:"number"`
	// Decimal is the same number, for JSON parsers that round above 2^53.
	Decimal string `json:"decimal"`
}

// NewIncrementResponse converts the sum of an increment.
func NewIncrementResponse(sum int64) IncrementResponse {
	return IncrementResponse{Number: sum, Decimal: strconv.FormatInt(sum, 10)}
}
