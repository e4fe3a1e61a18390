package keyfile

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/archive/line"
)

// This file parses JSON objects that hold a kvd, Consul or etcd key. "value" is base64-encoded in all three formats, but
// "key" only in etcd's. The key foo with the value bar looks like this:
//
//	kvd      {"key":"foo","value":"YmFy"} or {"key":"foo","text":"bar"}
//	Consul   {"key":"foo","flags":0,"value":"YmFy"}
//	etcd     {"key":"Zm9v","create_revision":2,"mod_revision":2,"version":1,"value":"YmFy"}
//
// Zm9v is also a valid plain key, so a wrong guess would silently import every key under the wrong name. detectFormat
// therefore requires two signs of etcd in the first object: a key that looks encoded, and etcd's field order. With only one
// of them, it asks for --format. A Consul object is recognized by its flags, once it has failed to parse as a kvd object.

var (
	flagsRE = regexp.MustCompile(`(?i)"flags"\s*:`)
	// etcdRE matches etcd's field order, even after sorting by jq -S. In contrast, kvctl writes the value before the
	// revisions.
	etcdRE = regexp.MustCompile(`^\{\s*("key"\s*:\s*"[^"]*"\s*,\s*)?"create_revision"\s*:`)
	// plainWordRE matches plain words that are valid base64 by chance.
	plainWordRE = regexp.MustCompile(`^([A-Z]?[a-z]+|[A-Z]+|[0-9]+)$`)
)

var errNotStrings = errors.New(`"key" and "value" must be strings`)

func (o *objectReader) parseEntry(raw json.RawMessage) (Entry, error) {
	if raw[0] != '{' {
		return Entry{}, errors.New(`expected an object such as {"key":"a","text":"1"}`)
	}

	if o.format == "" {
		var err error
		o.format, err = detectFormat(raw)
		if err != nil {
			return Entry{}, err
		}
	}
	switch o.format {
	case Etcd:
		return o.parseEtcdKey(raw)
	case Consul:
		return o.parseConsulKey(raw)
	}

	kv, err := line.Decode(raw)
	switch {
	case err != nil && flagsRE.Match(raw):
		return o.parseConsulKey(raw)
	case err != nil:
		return Entry{}, err
	case kv.Deleted:
		return Entry{}, fmt.Errorf("%.40q is a deletion: this file contains incremental backup changes; use 'kvctl backup restore --prefix'", kv.Key)
	}
	if kv.Expiry != nil {
		return Entry{Key: kv.Key, Value: kv.Value, Expires: kv.Expiry.At}, nil
	}
	return Entry{Key: kv.Key, Value: kv.Value, Leased: kv.Lease != 0}, nil
}

// detectFormat returns Etcd if raw was written by etcd, and JSONLines otherwise. It fails if the format is ambiguous.
func detectFormat(raw json.RawMessage) (string, error) {
	var object map[string]any
	_ = json.Unmarshal(raw, &object) // line.Decode returns the same error
	key, _ := object["key"].(string)
	value, _ := object["value"].(string)
	if object["text"] != nil || object["flags"] != nil || isExported(raw) {
		return JSONLines, nil
	}

	name, err := base64.StdEncoding.DecodeString(key)
	encoded := looksLikeBase64(key)
	hasEtcdLayout := err == nil && key != "" && etcdRE.Match(raw)

	data, err := base64.StdEncoding.DecodeString(value)
	switch {
	case encoded && hasEtcdLayout:
		return Etcd, nil
	case encoded || hasEtcdLayout:
		return "", fmt.Errorf("the key %.60q could be plain text or etcd's base64 encoding of %.60q: pass --format %s or --format %s",
			key, name, JSONLines, Etcd)
	case err == nil && !utf8.Valid(data) && plainWordRE.MatchString(value):
		return "", fmt.Errorf(`the value %q could be plain text or base64: for plain text, rename the field to "text"; for base64, pass --format %s`,
			value, JSONLines)
	}
	return JSONLines, nil
}

// isExported reports whether an object was written by 'kvctl export'.
func isExported(raw json.RawMessage) bool {
	l, err := line.Decode(raw)
	if err != nil || l.ModRevision == 0 {
		return false
	}
	// An exported line survives a round trip byte for byte.
	original := append(bytes.Clone(raw), '\n')
	return bytes.Equal(line.Encode(l), original)
}

// looksLikeBase64 reports whether a name is most likely encoded in base64.
func looksLikeBase64(name string) bool {
	data, err := base64.StdEncoding.DecodeString(name)
	if err != nil || name == "" {
		return false
	}
	unreadable := func(r rune) bool { return r == utf8.RuneError || !unicode.IsPrint(r) }
	return strings.HasSuffix(name, "=") || !strings.ContainsFunc(string(data), unreadable)
}

// parseEtcdKey parses a key from "etcdctl get -w json" or etcd's HTTP API, which omit empty values.
func (o *objectReader) parseEtcdKey(raw json.RawMessage) (Entry, error) {
	if err := rejectExpiryFields(raw, Etcd); err != nil {
		return Entry{}, err
	}

	var k struct {
		Key, Value string
		Lease      json.Number
	}
	if json.Unmarshal(raw, &k) != nil {
		return Entry{}, errNotStrings
	}

	name, err := decodeBase64("key", k.Key)
	if err != nil {
		return Entry{}, err
	}
	if len(name) == 0 {
		return Entry{}, errors.New("invalid etcd entry: missing key")
	}

	value, err := decodeBase64("value", k.Value)
	o.hasValue = o.hasValue || len(value) > 0
	leased := k.Lease != "" && k.Lease != "0"
	return Entry{Key: string(name), Value: value, Leased: leased}, err
}

// parseConsulKey parses a key from "consul kv export" or Consul's HTTP API.
func (o *objectReader) parseConsulKey(raw json.RawMessage) (Entry, error) {
	if err := rejectExpiryFields(raw, Consul); err != nil {
		return Entry{}, err
	}

	var k struct {
		Key, Value string
		Flags      *json.Number // old releases write a string
	}
	if json.Unmarshal(raw, &k) != nil {
		return Entry{}, errNotStrings
	}
	if k.Key == "" || k.Flags == nil {
		return Entry{}, errors.New("invalid Consul entry: missing key or flags")
	}

	flags, err := strconv.ParseUint(k.Flags.String(), 10, 64)
	if err != nil {
		return Entry{}, fmt.Errorf("invalid flags %.40q: must be an integer between 0 and 18446744073709551615", k.Flags.String())
	}
	value, err := decodeBase64("value", k.Value)
	return Entry{Key: k.Key, Value: value, Flags: flags, HasFlags: true}, err
}

func decodeBase64(field, text string) ([]byte, error) {
	data, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return nil, fmt.Errorf("the %s %.40q is not valid base64", field, text)
	}
	return data, nil
}

// maxKeysWithoutValue is how many keys are read before concluding that the export omitted the values.
const maxKeysWithoutValue = 1000

// checkValues rejects an etcd export in which no key has a value, unless the user specified the format.
func (o *objectReader) checkValues() error {
	detectedEtcd := o.format == Etcd && o.file.options.Format != Etcd
	allEmpty := o.keyCount != 0 && !o.hasValue
	if !detectedEtcd || !allEmpty {
		return nil
	}
	return fmt.Errorf("no key has a value: export again without etcdctl's --keys-only, or pass --format %s if the values really are empty", Etcd)
}
