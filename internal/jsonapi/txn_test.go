package jsonapi

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// TestParseTxn: transactions are read in all encodings that editors write. A field that comes twice is an error,
// because one of its values would be lost.
func TestParseTxn(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"valid", `{"then":[{"put":{"key":"then","value":"then"}},{"put":{"key":"a","value":"\"then\":"}}],"else":[]}`, ""},
		{"a branch twice", "{\"then\":[{\"put\":{\"key\":\"a\",\"value\":\"1\"}}],\n\"then\":[]}", `line 2: duplicate field "then"`},
		{"in other letters", `{"then":[],"THEN":[{"get":{"key":"a"}}]}`, `duplicate field "THEN"`},
		{"a key twice", `{"then":[{"put":{"key":"a","key":"b","value":"1"}}]}`, `duplicate field "key"`},
		{"with an escape", `{"then":[],"\u0074hen":[]}`, `duplicate field "then"`},
		{"after an object", `{"then":[{"put":{"key":"a\\","value":"}"}, "put" :{}}]}`, `duplicate field "put"`},
		{"a syntax error", "{\"then\":\n[,\n]}", "line 2: invalid character ','"},
		{"two objects", `{"then":[]} {}`, "unexpected data after"},
		{"Windows-1252", "{\"then\":\n[{\"put\":{\"key\":\"city\",\"value\":\"M\xfcnchen\"}}]}", "line 2 is not UTF-8"},
		{"Windows-1252 in YAML", "then:\n- put: {key: city, value: M\xfcnchen}\n", "line 2 is not UTF-8"},
		{"with a byte-order mark", "\ufeff{\"then\":[{\"get\":{\"key\":\"a\"}},{\"get\":{\"key\":\"b\"}}]}", ""},
		{"UTF-16", "\xff\xfe" + utf16("{\"then\":[{\"get\":{\"key\":\"a\"}},{\"get\":{\"key\":\"b\"}}]}"), ""},
		{"in a code fence", "```yaml\nthen: []\n```\n", "cannot start any token"},
		{"truncated", `{"then":[{"put":`, "cannot parse"},
	} {
		t.Run(c.name, func(t *testing.T) {
			txn, err := ParseTxn([]byte(c.text))
			switch {
			case c.want == "" && (err != nil || len(txn.Then) != 2):
				t.Errorf("got %+v, %v", txn, err)
			case c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)):
				t.Errorf("got %+v, %v; want %q", txn, err, c.want)
			}
		})
	}
}

// TestParseTxnWrongTypes: errors name the line and the expected value in the terms of JSON and YAML, and no Go types.
func TestParseTxnWrongTypes(t *testing.T) {
	for text, want := range map[string]string{
		"{\"then\":[\n{\"put\":{\"key\":\"a\",\"value\":42}}]}": `line 2: "value" has a number where a string is expected`,
		`{"if":[{"key":"a","version":"0"}]}`:                    `line 1: "version" has a string where a non-negative 64-bit integer is expected`,
		`{"if":[{"key":"a","version":-1}]}`:                     `line 1: "version" has -1 where a non-negative 64-bit integer is expected`,
		`{"then":[{"range":{"limit":1.5}}]}`:                    `line 1: "limit" has 1.5 where a 64-bit integer is expected`,
		`{"then":[{"range":{"prefix":true}}]}`:                  `line 1: "prefix" has a boolean where a string is expected`,
		`{"then":[{"range":{"reverse":"yes"}}]}`:                `line 1: "reverse" has a string where true or false is expected`,
		`{"then":{"get":{"key":"a"}}}`:                          `line 1: "then" has an object where a list is expected`,
		`{"then":["get"]}`:                                      `line 1: "then" has a string where an object is expected`,
		`{"than":[]}`:                                           `unknown field "than"`,
		"if:\n- {key: a, version: one}":                         `line 2 has "one" where a non-negative 64-bit integer is expected`,
		"then:\n- put: {key: a, value: [1]}":                    `line 2 has a list where a string is expected`,
		"then:\n  get: {key: a}":                                `line 2 has an object where a list is expected`,
		"then:\n- get: a":                                       `line 2 has "a" where an object is expected`,
		"then:\n- get: {name: a}":                               `line 2: unknown field "name"`,
		`[{"get":{"key":"a"}}]`:                                 `line 1 has a list where an object is expected`,
	} {
		want = "cannot parse the transaction: " + want
		if _, err := ParseTxn([]byte(text)); err == nil || err.Error() != want {
			t.Errorf("%q: got %v, want %s", text, err, want)
		}
	}
}

// TestYAMLNumberInOrderedCompare: < and > compare bytes, so they reject a value that looks as if they compared numbers.
func TestYAMLNumberInOrderedCompare(t *testing.T) {
	for compare, isValid := range map[string]bool{
		"op: '>', value: 10":                 false,
		"op: <, text: 1.5":                   false,
		"key_base64: &n 10, op: <, text: *n": false,
		"op: '>', value: '10'":               true,
		"op: '>', value: a":                  true,
		"op: '!=', value: 10":                true,
		"value: 10":                          true,
		"op: '>', version: 10":               true,
	} {
		_, err := ParseTxn([]byte("if: [{key: a, " + compare + "}]"))
		if isValid && err != nil {
			t.Errorf("%s: got %v, want no error", compare, err)
		}
		if !isValid && !strings.Contains(fmt.Sprint(err), "byte by byte") {
			t.Errorf("%s: got %v, want an error about byte order", compare, err)
		}
	}
}

// TestEmptyFields: an unset variable in a transaction is an error, and never selects more keys or drops a bound.
func TestEmptyFields(t *testing.T) {
	for text, want := range map[string]string{
		"then:\n- increment:\n    key: a\n    add: -1\n    min: \n": `line 5: "min" has no value`,
		"then:\n- push: {queue: q, text: a, at: }":                  `"at" has no value`,
		"then:\n- put: {key: a, text: a, ttl: ~}":                   `"ttl" has no value`,
		"if:\nthen:\n- get: {key: a}":                               `"if" has no value`,
		"if:\n-\nthen:\n- get: {key: a}":                            `line 2 has an empty item`,
		"---\n":                                                     `is empty`,
		"then:\n- get: {key: a}\nelse:\n":                           ``,
		`{"then":[{"increment":{"key":"a","add":1,"min":null}}]}`:   `line 1: "min" is null`,
		`{"then":[{"get":{"key":"a"}},null]}`:                       `null in a list`,
		`{"if":null,"then":[{"get":{"key":"null"}}],"else":null}`:   ``,
		`{"if":[{"key":"a","op":"","text":"1"}]}`:                   `op "": must be`,
		`{"then":[{"put":{"key":"a","text":"","lease":""}}]}`:       `invalid lease ID ""`,
		"then:\n- put: {key: a, text: a, lease: 0}":                 `invalid lease ID "0"`,
		`{"if":[{"key":"a","lease":""}]}`:                           ``,
		`{"then":[{"delete":{"prefix":""}}]}`:                       `prefix of a delete is empty`,
		`{"else":[{"delete":{"start":"","end":"b"}}]}`:              `start of a delete is empty`,
		`{"then":[{"delete":{"start":"a","end":""}}]}`:              `end of a delete is empty`,
		`{"then":[{"delete":{}}]}`:                                  `no keys are selected`,
		`{"then":[{"delete":{"all":false}}]}`:                       `no keys are selected`,
		`{"then":[{"delete":{"all":true,"prefix":"a"}}]}`:           `all cannot be combined`,
		`{"then":[{"delete":{"all":true}}]}`:                        ``,
		`{"then":[{"range":{"prefix":""}}]}`:                        ``,
	} {
		txn, err := ParseTxn([]byte(text))
		if err == nil {
			_, err = txn.ToClient()
		}
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}

// TestYAMLIntegersAreDecimal: no field of a transaction has an integer type that the YAML library would read as octal, or truncate.
func TestYAMLIntegersAreDecimal(t *testing.T) {
	var check func(path string, typ reflect.Type)
	check = func(path string, typ reflect.Type) {
		value := reflect.New(typ)
		switch kind := typ.Kind(); {
		case kind == reflect.Pointer || kind == reflect.Slice:
			check(path, typ.Elem())
		case kind == reflect.Struct:
			for field := range typ.Fields() {
				check(path+"."+field.Name, field.Type)
			}
		case value.Elem().CanInt() || value.Elem().CanUint():
			if err := yaml.Unmarshal([]byte("010"), value.Interface()); err != nil || fmt.Sprint(value.Elem()) != "10" {
				t.Errorf("%s: got %v and %v for 010, want 10", path, value.Elem(), err)
			}
			if yaml.Unmarshal([]byte("1.9"), value.Interface()) == nil {
				t.Errorf("%s: got %v for 1.9, want an error", path, value.Elem())
			}
		}
	}
	check("Txn", reflect.TypeFor[Txn]())
}

func utf16(ascii string) string {
	var s strings.Builder
	for _, c := range []byte(ascii) {
		s.Write([]byte{c, 0})
	}
	return s.String()
}
