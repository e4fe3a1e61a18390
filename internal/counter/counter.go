// Package counter defines the arithmetic of increments. The state machine depends on it, so its results must never change.
package counter

import (
	"bytes"
	"math"
	"strconv"
)

// Add returns the sum of delta and the decimal integer in value. It fails with ErrNotInteger or ErrOverflow.
func Add(value []byte, delta int64) (int64, error) {
	// A value that was written by a shell may end with a newline.
	n, err := strconv.ParseInt(string(bytes.TrimSpace(value)), 10, 64)
	if err != nil {
		return 0, ErrNotInteger
	}

	overflows := delta > 0 && n > math.MaxInt64-delta
	underflows := delta < 0 && n < math.MinInt64-delta
	if overflows || underflows {
		return 0, ErrOverflow
	}
	return n + delta, nil
}

// Format returns the value that stores n.
func Format(n int64) []byte { return strconv.AppendInt(nil, n, 10) }
