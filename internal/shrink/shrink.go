// Package shrink lets tests lower fixed limits, so that a small workload crosses them.
package shrink

import "context"

// Divisor divides limits. The zero value leaves them unchanged.
type Divisor int

// minLimit is the lowest limit at which batches still have several items.
const minLimit = 2

// Of returns the reduced limit.
func (d Divisor) Of(limit int) int {
	if d <= 1 {
		return limit
	}
	return min(limit, max(minLimit, limit/int(d)))
}

type contextKey struct{}

// NewContext returns a context that makes server.Open use the divisor. A field in server.Config would be released API.
func NewContext(ctx context.Context, d Divisor) context.Context {
	return context.WithValue(ctx, contextKey{}, d)
}

// FromContext returns the divisor of a context, or the zero value.
func FromContext(ctx context.Context) Divisor {
	d, _ := ctx.Value(contextKey{}).(Divisor)
	return d
}
