package view

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// decodeYAML decodes the only YAML document in data. It returns io.EOF if there is none.
func decodeYAML(data []byte, into *Txn) error {
	dec := yaml.NewDecoder(bytes.NewReader(data))
	dec.KnownFields(true)
	err := dec.Decode(into)
	if typeErr, ok := errors.AsType[*yaml.TypeError](err); ok {
		return errors.New(explainYAMLError(typeErr.Errors[0]))
	}
	if err == nil && !errors.Is(dec.Decode(new(any)), io.EOF) {
		return errors.New("it contains more than one YAML document")
	}
	return err
}

// The YAML library reports type mismatches only as messages, which refer to Go types. These patterns parse them.
var (
	yamlWrongTypeRE = regexp.MustCompile(`(?s)^(line \d+): cannot unmarshal (\S+)(.*) into (\S+)$`)
	yamlFieldRE     = regexp.MustCompile(`(?s)^(line \d+): field (.*) (not found|already set) in type \S+$`)
)

// yamlExpected describes the values for the scalar types in a Txn.
var yamlExpected = map[string]string{
	"string": "a string",
	"bool":   "true or false",
	"int":    "an integer",
	"uint64": "a non-negative 64-bit integer",
}

// explainYAMLError rewrites a yaml.TypeError message in terms of the user's input rather than Go types.
func explainYAMLError(message string) string {
	if m := yamlFieldRE.FindStringSubmatch(message); m != nil {
		line, field, problem := m[1], m[2], m[3]
		if problem == "already set" {
			return fmt.Sprintf("%s: duplicate field %q", line, field)
		}
		return fmt.Sprintf("%s: unknown field %q", line, field)
	}

	m := yamlWrongTypeRE.FindStringSubmatch(message)
	if m == nil {
		return message
	}
	line := m[1]
	tag := m[2]
	value := m[3]
	goType := m[4]

	got := strconv.Quote(strings.Trim(value, " `"))
	switch tag {
	case "!!seq":
		got = "a list"
	case "!!map":
		got = "an object"
	}

	want := cmp.Or(yamlExpected[goType], "an object")
	if strings.HasPrefix(goType, "[]") {
		want = "a list"
	}
	return fmt.Sprintf("%s has %s where %s is expected", line, got, want)
}
