// Package shrink lets tests lower fixed limits, so that a small workload crosses them.
package shrink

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
