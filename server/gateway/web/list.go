package web

import (
	"fmt"

	"github.com/kvd-io/kvd/server/gateway"
)

var errInvalidPageToken = badRequest("invalid page token: use the next_token from the previous response")

// streamList sends an object with a list, followed by the fields of summary. It encodes one item at a time. bytes is their memory.
func streamList[T, V any](c *call, field string, items []T, bytes int, convert func(T) V, summary any) error {
	if err := c.Response.Set(c.values.memoryFor(bytes)); err != nil {
		return err
	}

	c.statusSent = true
	c.Header().Set("Content-Type", "application/json")
	c.values.out = c
	if _, err := fmt.Fprintf(&c.values, "{%q:", field); err != nil {
		return err
	}
	array := gateway.NewJSONArray(&c.values, "" /* indent */, false /* escapeHTML */)
	for _, item := range items {
		if err := array.Add(convert(item)); err != nil {
			return err
		}
	}

	// Splice the summary's fields into the object that is already open.
	rest := string(encodeJSON(summary)[len("{"):])
	if rest[0] != '}' {
		rest = "," + rest
	}
	if err := array.End(rest); err != nil {
		return err
	}
	return c.values.flush()
}
