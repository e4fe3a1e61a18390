package jsonapi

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
	if err != nil {
		return err
	}
	if !errors.Is(dec.Decode(new(any)), io.EOF) {
		return errors.New("it contains more than one YAML document")
	}

	var document yaml.Node
	if err := yaml.Unmarshal(data, &document); err != nil {
		return err
	}
	if err := rejectYAMLNulls(&document); err != nil {
		return err
	}
	return rejectOrderedNumbers(&document)
}

// rejectOrderedNumbers rejects a number as the value of a compare with < or >. The library converts it to a string, and in byte
// order, "9" is greater than "10".
func rejectOrderedNumbers(document *yaml.Node) error {
	var txn struct {
		If []struct {
			Op          string
			Value, Text yaml.Node
		}
	}
	if err := document.Decode(&txn); err != nil {
		return err
	}

	for _, c := range txn.If {
		for _, node := range []yaml.Node{c.Value, c.Text} {
			isNumber := node.ShortTag() == "!!int" || node.ShortTag() == "!!float"
			if isNumber && (c.Op == "<" || c.Op == ">") {
				return fmt.Errorf("line %d has a number, but %s compares values byte by byte: quote it if that is intended, "+
					"or use the min or max of an increment", node.Line, c.Op)
			}
		}
	}
	return nil
}

// rejectYAMLNulls rejects fields and list items without a value, which the library treats as absent. An unset shell variable
// leaves such a field. Only a branch may be empty.
func rejectYAMLNulls(parent *yaml.Node) error {
	for i, node := range parent.Content {
		if node.ShortTag() != "!!null" {
			if err := rejectYAMLNulls(node); err != nil {
				return err
			}
			continue
		}

		switch {
		case parent.Kind == yaml.DocumentNode:
			return io.EOF
		case parent.Kind == yaml.SequenceNode || i%2 == 0:
			return fmt.Errorf("line %d has an empty item", node.Line)
		}
		if field := parent.Content[i-1]; field.Value != "then" && field.Value != "else" {
			return fmt.Errorf("line %d: %q has no value: set one, or omit the field", field.Line, field.Value)
		}
	}
	return nil
}

// Integer and Unsigned are decimal numbers. As plain integers, the YAML library would truncate 1.5 to 1, and read 010 as 8.
type (
	Integer  int64
	Unsigned uint64
)

// UnmarshalYAML implements yaml.Unmarshaler.
func (n *Integer) UnmarshalYAML(node *yaml.Node) error {
	parsed, err := strconv.ParseInt(node.Value, 10, 64)
	if err != nil {
		return fmt.Errorf("line %d has %s where a 64-bit integer is expected", node.Line, describeYAML(node.ShortTag(), node.Value))
	}
	*n = Integer(parsed)
	return nil
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (n *Unsigned) UnmarshalYAML(node *yaml.Node) error {
	parsed, err := strconv.ParseUint(strings.TrimPrefix(node.Value, "+"), 10, 64)
	if err != nil {
		return fmt.Errorf("line %d has %s where a non-negative 64-bit integer is expected", node.Line, describeYAML(node.ShortTag(), node.Value))
	}
	*n = Unsigned(parsed)
	return nil
}

// describeYAML describes a value for an error message.
func describeYAML(tag, value string) string {
	switch tag {
	case "!!seq":
		return "a list"
	case "!!map":
		return "an object"
	}
	return strconv.Quote(value)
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

	got := describeYAML(tag, strings.Trim(value, " `"))
	want := cmp.Or(yamlExpected[goType], "an object")
	if strings.HasPrefix(goType, "[]") {
		want = "a list"
	}
	return fmt.Sprintf("%s has %s where %s is expected", line, got, want)
}
