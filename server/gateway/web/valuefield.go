package web

import (
	"context"

	"github.com/kvd-io/kvd/proto/level"
)

// hasValueField reports whether the keys and tickets in a response repeat their value in the field "value". They do until the upgrade
// is finalized, because the Python client of 1.5 reads only that field, and a newer client needs the newer nodes.
func (c *call) hasValueField() bool {
	isGone, err := c.client.Internal().HasLevel(context.WithoutCancel(c.request.Context()), level.NoValueField)
	return err == nil && !isGone
}

// withValueField adds the field "value" to a response if hasField is set.
func withValueField[T interface{ WithValueField() T }](hasField bool, response T) T {
	if hasField {
		return response.WithValueField()
	}
	return response
}
