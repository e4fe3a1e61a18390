package web

import (
	"fmt"

	"github.com/kvd-io/kvd/server/gateway"
)

var errInvalidPageToken = badRequest("invalid page token: use the next_token from the previous response")

// pageSize is the memory of the items in a list.
type pageSize struct{ total, largest int }

// add counts an item, and returns its size.
func (s *pageSize) add(bytes int) int {
	s.total += bytes
	s.largest = max(s.largest, bytes)
	return bytes
}

// streamingBytes returns the memory for the items while one of them is encoded.
func (s *pageSize) streamingBytes() int { return s.total + viewCopies*s.largest }

// streamList sends an object with a list, followed by the fields of summary. It encodes one item at a time, so that only one
// needs viewCopies.
func streamList[T, V any](c *call, field string, items []T, size pageSize, convert func(T) V, summary any) error {
	if err := c.Response.Set(size.streamingBytes()); err != nil {
		return err
	}

	c.statusSent = true
	c.Header().Set("Content-Type", "application/json")
	if _, err := fmt.Fprintf(c, "{%q:", field); err != nil {
		return err
	}
	array := gateway.NewJSONArray(c, "" /* indent */, false /* escapeHTML */)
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
	return array.End(rest)
}
