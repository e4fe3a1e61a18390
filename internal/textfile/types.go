package textfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// jsonValueNames has the names for the kinds of values in json.UnmarshalTypeError.
var jsonValueNames = map[string]string{
	"string": "a string", "number": "a number", "bool": "a boolean", "array": "a list", "object": "an object",
}

// ExplainJSONType replaces the error of encoding/json for a value of the wrong type, which names Go types, by one in the
// terms of JSON. It returns other errors unchanged.
func ExplainJSONType(err error) error {
	typeErr, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return err
	}

	subject := "the JSON value"
	if typeErr.Field != "" {
		// The path before the last name may have Go names of embedded structs.
		subject = strconv.Quote(typeErr.Field[strings.LastIndexByte(typeErr.Field, '.')+1:])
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
