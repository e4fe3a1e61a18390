package consul

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/server/gateway"
)

// listEntries executes GET /v1/kv/PREFIX?recurse.
func (c *call) listEntries() error {
	return c.streamTree(prefixSpan(c.keyLayout.kvKey(c.pathSuffix)), func(e *entry) any { return e })
}

// listKeyNames executes GET /v1/kv/PREFIX?keys, and reads no values. With ?separator=, keys that are equal up to the next
// separator are listed as one.
func (c *call) listKeyNames() error {
	//nolint:misspell // the spelling of Consul's first releases
	separator := cmp.Or(c.params.Get("separator"), c.params.Get("seperator"))
	prefixLen := len(c.pathSuffix)

	tree := prefixSpan(c.keyLayout.kvKey(c.pathSuffix))
	tree.keysOnly = true
	if separator == "/" {
		tree.directoriesAfter = len(tree.from)
	}

	previous := ""
	return c.streamTree(tree, func(e *entry) any {
		name := e.Key
		if i := strings.Index(name[prefixLen:], separator); i >= 0 && separator != "" {
			name = name[:prefixLen+i+len(separator)]
		}
		if name == previous {
			return nil
		}
		previous = name
		return name
	})
}

// streamTree sends the entries below the request's prefix as a JSON array, with one page in memory at a time. All pages are
// read at the same revision. element returns what to send for an entry, or nil to skip it.
func (c *call) streamTree(tree span, element func(*entry) any) error {
	tree.paged = true
	page, err := c.blockingRead(tree)
	if err != nil {
		return err
	}
	// The page may belong to a watcherGroup, whose charge ends before a slow client has read it.
	if err := c.responseWriter.Response.Set(page.bytes); err != nil {
		return err
	}

	c.responseWriter.Header().Set("Content-Type", "application/json")
	array := gateway.NewJSONArray(c.responseWriter, c.indent(), true /* escapeHTML */)
	if err := c.sendPages(array, page, element); err != nil {
		// Do not wrap the cause, because the request must not be retried.
		return fmt.Errorf("%w: %s", errTruncated, err.Error())
	}

	listsAllNames := tree.keysOnly && c.pathSuffix == ""
	if array.IsEmpty() && !listsAllNames {
		return errOrNotFound(nil)
	}
	_ = array.End("\n") // the client may have disconnected
	return nil
}

// sendPages sends a page and all that follow it.
func (c *call) sendPages(array *gateway.JSONArray, page snapshot, element func(*entry) any) error {
	for {
		for _, e := range decodeEntries(c.keyLayout.kvKey(""), page.kvs) {
			v := element(e)
			if v == nil {
				continue
			}
			if err := array.Add(v); err != nil {
				return err
			}
		}

		if page.rest == nil {
			return nil
		}
		var err error
		page, err = c.readNextPage(*page.rest)
		if err != nil {
			return err
		}
	}
}

// readNextPage has its own timeout, so that a slow client can read a tree of any size.
func (c *call) readNextPage(rest span) (page snapshot, err error) {
	ctx, cancel := context.WithTimeout(c.request.Context(), callTimeout)
	defer cancel()
	err = c.responseWriter.Collect(ctx, func() (err error) {
		page, err = readKeys(ctx, c.client, rest, c.responseWriter.Response.Add)
		return err
	})
	return page, err
}
