// Package duration parses durations that users have typed.
package duration

import (
	"cmp"
	"errors"
	"strconv"
	"strings"
	"time"
)

// day is a unit that time.ParseDuration does not support.
const day = 24 * time.Hour

var errInvalid = errors.New("expected a duration such as 30s, 10m or 7d")

// Parse parses a duration such as 1h30m, 7d or 1d12h. A number without a unit means seconds. No duration is negative.
func Parse(text string) (time.Duration, error) {
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return time.Duration(seconds) * time.Second, nil
	}
	return ParseWithUnit(text)
}

// ParseWithUnit is Parse for places where a number without a unit is ambiguous, and therefore an error.
func ParseWithUnit(text string) (time.Duration, error) {
	days, rest := uint64(0), text
	if before, after, ok := strings.Cut(text, "d"); ok {
		var err error
		days, err = strconv.ParseUint(before, 10, 16)
		if err != nil {
			return 0, errInvalid
		}
		rest = cmp.Or(after, "0s")
	}
	d, err := time.ParseDuration(rest)
	sum := time.Duration(days)*day + d // less than d after an overflow
	if err != nil || d < 0 || sum < d || text == "0" {
		return 0, errInvalid
	}
	return sum, nil
}
