// Package duration parses user-supplied durations.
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

// Parse parses a duration such as 1h30m, 7d or 1d12h. A bare number means seconds. Negative durations are rejected.
func Parse(text string) (time.Duration, error) {
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return time.Duration(seconds) * time.Second, nil
	}
	return ParseWithUnit(text)
}

// ParseWithUnit is like Parse, but rejects a bare number. Use it where the unit would be ambiguous.
func ParseWithUnit(text string) (time.Duration, error) {
	days := uint64(0)
	rest := text
	if before, after, ok := strings.Cut(text, "d"); ok {
		var err error
		days, err = strconv.ParseUint(before, 10, 16)
		if err != nil {
			return 0, errInvalid
		}
		rest = cmp.Or(after, "0s")
	}

	d, err := time.ParseDuration(rest)
	missingUnit := text == "0" // time.ParseDuration would accept it
	if err != nil || d < 0 || missingUnit {
		return 0, errInvalid
	}

	sum := time.Duration(days)*day + d
	if sum < d { // overflow
		return 0, errInvalid
	}
	return sum, nil
}
