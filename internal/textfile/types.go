package textfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// jsonValueNames maps json.UnmarshalTypeError.Value to the wording used in error messages.
var jsonValueNames = map[string]string{
	"string": "a string",
	"number": "a number",
	"bool":   "a boolean",
	"array":  "a list",
	"object": "an object",
}

// ExplainJSONType rewrites a type mismatch error from encoding/json to name JSON types instead of Go types. It returns
// other errors unchanged.
func ExplainJSONType(err error) error {
	typeErr, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return err
	}

	subject := "the JSON value"
	if typeErr.Field != "" {
		// Keep only the last path element, because the others may be Go names of embedded structs.
		lastDot := strings.LastIndexByte(typeErr.Field, '.')
		subject = strconv.Quote(typeErr.Field[lastDot+1:])
	}

	got, ok := jsonValueNames[typeErr.Value]
	if !ok {
		got = fmt.Sprintf("%.30s", strings.TrimPrefix(typeErr.Value, "number "))
	}
	return fmt.Errorf("%s has %s where %s is expected", subject, got, describeType(typeErr.Type))
}

// describeType describes the values that can be decoded into a type.
func describeType(t reflect.Type) string {
	switch t.Kind() {
	case reflect.Pointer:
		return describeType(t.Elem())
	case reflect.String:
		return "a string"
	case reflect.Bool:
		return "true or false"
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		return fmt.Sprintf("a %d-bit integer", t.Bits())
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return fmt.Sprintf("a non-negative %d-bit integer", t.Bits())
	case reflect.Float32, reflect.Float64:
		return "a number"
	case reflect.Slice, reflect.Array:
		if t.Elem().Kind() == reflect.Uint8 {
			return "a base64 string"
		}
		return "a list"
	default:
		return "an object"
	}
}
