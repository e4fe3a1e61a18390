package filter

import (
	"fmt"
	"reflect"
	"regexp"
	"strconv"
	"strings"
)

// A selector is a path into an entry. It is resolved once against the entry's type, and then evaluated for each entry.
// For example, for Service.Meta.env == "prod":
//
//  1. resolveSelector turns the path into three steps: the field Service, the field Meta, and the map key "env".
//  2. convert checks that the selected type supports ==, and converts "prod" to that type.
//  3. holdsAt follows the steps through an entry, and compare tests the value that they lead to.

// operator is the comparison in a condition, with Consul's name for error messages.
type operator string

const (
	opEqual    operator = "Equal"
	opContains operator = "In"
	opMatches  operator = "Matches"
	opIsEmpty  operator = "Is Empty"
)

// operators are the spellings of each operator.
var operators = []struct {
	words      []string
	operator   operator
	negated    bool
	valueFirst bool
}{
	{words: []string{"=="}, operator: opEqual},
	{words: []string{"!="}, operator: opEqual, negated: true},
	{words: []string{"contains"}, operator: opContains},
	{words: []string{"not", "contains"}, operator: opContains, negated: true},
	{words: []string{"in"}, operator: opContains, valueFirst: true},
	{words: []string{"not", "in"}, operator: opContains, negated: true, valueFirst: true},
	{words: []string{"matches"}, operator: opMatches},
	{words: []string{"not", "matches"}, operator: opMatches, negated: true},
	{words: []string{"is", "empty"}, operator: opIsEmpty},
	{words: []string{"is", "not", "empty"}, operator: opIsEmpty, negated: true},
}

// condition compares the value of a selector. If the selector leads through a list of structs, the condition holds if
// it holds for one of them, even when it is negated: Checks.Status != "passing" selects services with at least one
// check that does not pass.
type condition struct {
	operator operator
	negated  bool
	steps    []selectorStep
	value    any // converted to the selector's type
	pattern  *regexp.Regexp
}

// selectorStep selects a part of a value.
type selectorStep struct {
	field []int         // index of a struct field
	key   reflect.Value // key of a map
}

func (c *condition) holds(entry reflect.Value) bool { return c.holdsAt(entry, c.steps) }

func (c *condition) holdsAt(v reflect.Value, steps []selectorStep) bool {
	if v.Kind() == reflect.Pointer {
		if v.IsNil() {
			return c.resultIfMissing()
		}
		v = v.Elem()
	}
	if len(steps) == 0 {
		return c.compare(v) != c.negated
	}

	switch v.Kind() {
	case reflect.Slice:
		for i := range v.Len() {
			if c.holdsAt(v.Index(i), steps) {
				return true
			}
		}
		return false
	case reflect.Map:
		elem := v.MapIndex(steps[0].key)
		if !elem.IsValid() {
			return c.resultIfMissing()
		}
		return c.holdsAt(elem, steps[1:])
	default:
		return c.holdsAt(v.FieldByIndex(steps[0].field), steps[1:])
	}
}

// resultIfMissing returns the result for a missing map key or a nil pointer. A missing value is empty and equals nothing.
func (c *condition) resultIfMissing() bool { return (c.operator == opIsEmpty) != c.negated }

func (c *condition) compare(v reflect.Value) bool {
	switch c.operator {
	case opIsEmpty:
		return v.Len() == 0
	case opMatches:
		return c.pattern.MatchString(v.String())
	case opEqual:
		return v.Interface() == c.value
	}

	// The remaining operator is opContains.
	switch v.Kind() {
	case reflect.Map:
		return v.MapIndex(reflect.ValueOf(c.value)).IsValid()
	case reflect.Slice:
		for i := range v.Len() {
			if v.Index(i).String() == c.value {
				return true
			}
		}
		return false
	default:
		return strings.Contains(v.String(), c.value.(string))
	}
}

// resolveSelector finds the selector in the type of the entries, and converts the value to the selector's type.
func (c *condition) resolveSelector(t reflect.Type, selector word, value string) error {
	if selector.kind != bareWord {
		return fmt.Errorf("Selector %q is not valid", selector.text) //nolint:staticcheck // Consul's text
	}

	for i := 0; i < len(selector.path); {
		switch t.Kind() {
		case reflect.Pointer, reflect.Slice:
			t = t.Elem()
			// Pointers and slices do not consume a path element.
			continue
		case reflect.Map:
			c.steps = append(c.steps, selectorStep{key: reflect.ValueOf(selector.path[i])})
			t = t.Elem()
		case reflect.Struct:
			f, ok := t.FieldByName(selector.path[i])
			hidden := f.Tag.Get("json") == "-" && f.Tag.Get("filter") == ""
			if !ok || !f.IsExported() || hidden {
				return fmt.Errorf("Selector %q is not valid", selector.text) //nolint:staticcheck // Consul's text
			}
			c.steps = append(c.steps, selectorStep{field: f.Index})
			t = f.Type
		default:
			return fmt.Errorf("Selector %q is not valid", selector.text) //nolint:staticcheck // Consul's text
		}
		i++
	}

	return c.convert(t, selector.text, value)
}

// convert checks that type t supports the operator, and parses value into the form that compare needs.
func (c *condition) convert(t reflect.Type, selector, value string) (err error) {
	kind := t.Kind()
	isStringSlice := kind == reflect.Slice && t.Elem().Kind() == reflect.String
	supported := false
	switch c.operator {
	case opIsEmpty:
		supported = kind == reflect.Slice || kind == reflect.Map
	case opContains:
		supported = isStringSlice || kind == reflect.Map || kind == reflect.String
	case opMatches:
		supported = kind == reflect.String
	case opEqual:
		supported = kind == reflect.String || kind == reflect.Bool || kind == reflect.Int || kind == reflect.Uint64
	}
	if !supported {
		return fmt.Errorf("Invalid match operator %q for selector %q", c.operator, selector) //nolint:staticcheck // Consul's text
	}

	c.value = value
	switch {
	case c.operator == opMatches:
		c.pattern, err = regexp.Compile(value)
		if err != nil {
			return fmt.Errorf("Failed to compile regular expression %q: %w", value, err) //nolint:staticcheck // Consul's text
		}
	case kind == reflect.Bool:
		c.value, err = strconv.ParseBool(value)
	case kind == reflect.Int:
		c.value, err = strconv.Atoi(value)
	case kind == reflect.Uint64:
		c.value, err = strconv.ParseUint(value, 10, 64)
	case kind == reflect.String && c.operator == opEqual:
		c.value = reflect.ValueOf(value).Convert(t).Interface()
	}
	if err != nil {
		return fmt.Errorf("Failed to coerce value %q: %w", value, err) //nolint:staticcheck // Consul's text
	}
	return nil
}
