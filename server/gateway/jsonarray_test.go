package gateway

import (
	"encoding/json"
	"strings"
	"testing"
	"testing/quick"
)

// TestJSONArray: a streamed array has the same bytes as one that is encoded as a whole.
func TestJSONArray(t *testing.T) {
	type element struct {
		Key    string
		Values []int
	}
	matches := func(elements []element, pretty, escapeHTML, large bool) bool {
		indent := ""
		if pretty {
			indent = "    "
		}
		if large {
			elements = append([]element{{Key: strings.Repeat("<", chunkBytes)}}, elements...)
		}

		var got, want strings.Builder
		array := NewJSONArray(&got, indent, escapeHTML)
		for _, e := range elements {
			array.Add(e)
		}
		array.End("\n")

		encoder := json.NewEncoder(&want)
		encoder.SetIndent("", indent)
		encoder.SetEscapeHTML(escapeHTML)
		encoder.Encode(elements)
		return got.String() == want.String()
	}

	if !matches([]element{}, true, true, false) {
		t.Error("the empty array differs")
	}
	if err := quick.Check(matches, &quick.Config{MaxCount: 30}); err != nil {
		t.Error(err)
	}
}
