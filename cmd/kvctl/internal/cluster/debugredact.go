package cluster

import (
	"encoding/json"
	"fmt"
	"regexp"
)

// Keys reach the files of 'kvctl debug zip' in two ways: errors and advice name them in quotes, and some metrics have a
// prefix or queue label. They are removed here rather than on the nodes, because operators need them and nodes may be older.

var (
	// A quote that is not closed, as in a truncated message, extends to the end of the line.
	quotedRE      = regexp.MustCompile(`"(?:[^"\\\n]|\\.)*"?`)
	prefixLabelRE = regexp.MustCompile(`([{,](?:prefix|queue)=)(` + quotedRE.String() + `)`)
)

// hideQuoted redacts all quoted text.
func hideQuoted(text []byte) []byte {
	return quotedRE.ReplaceAllLiteral(text, []byte(`"..."`))
}

// hideQuotedInJSON redacts the quoted text inside each string of a JSON document.
func hideQuotedInJSON(document []byte) []byte {
	return quotedRE.ReplaceAllFunc(document, func(literal []byte) []byte {
		var text string
		if json.Unmarshal(literal, &text) != nil {
			return []byte(`"..."`)
		}
		hidden, _ := json.Marshal(string(hideQuoted([]byte(text)))) // a string can always be encoded
		return hidden
	})
}

// hidePrefixLabels replaces each key prefix and queue name in Prometheus metrics with a number, so that the series stay distinct.
func hidePrefixLabels(metrics []byte) []byte {
	numbers := map[string]int{}
	return prefixLabelRE.ReplaceAllFunc(metrics, func(label []byte) []byte {
		match := prefixLabelRE.FindSubmatch(label)
		name, prefix := match[1], string(match[2])
		if prefix == `"(others)"` {
			return label
		}

		if numbers[prefix] == 0 {
			numbers[prefix] = len(numbers) + 1
		}
		return fmt.Appendf(nil, `%s"(hidden %d)"`, name, numbers[prefix])
	})
}
