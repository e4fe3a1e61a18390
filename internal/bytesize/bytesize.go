// Package bytesize formats sizes in bytes for people, and parses their usual spellings.
package bytesize

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
)

// units are the names of the powers of 1024: the first one has none.
const units = " KMGTPE"

// Format returns a size in the largest unit in which it is at least 1, such as "1.4 GiB".
func Format(n uint64) string {
	const unit = 1024
	if n < unit {
		return fmt.Sprintf("%d B", n)
	}
	v, names := float64(n)/unit, units[1:]
	for v >= unit && len(names) > 1 {
		v, names = v/unit, names[1:]
	}
	return fmt.Sprintf("%.1f %ciB", v, names[0])
}

var sizeRE = regexp.MustCompile(`(?i)^([0-9]+(?:\.[0-9]+)?)\s*(?:([KMGTPE])i?)?B?$`)

// Parse parses the result of Format, and other spellings: 1GiB, 1Gi, 1G, 1gb, 1073741824. All units are powers of 1024.
func Parse(text string) (int64, error) {
	parts := sizeRE.FindStringSubmatch(strings.TrimSpace(text))
	if parts != nil {
		power := strings.Index(units, strings.ToUpper(parts[2]))
		n, err := strconv.ParseFloat(parts[1], 64)
		n = math.Round(n * math.Pow(1024, float64(power)))
		if err == nil && n >= 1 && n <= 1<<62 {
			return int64(n), nil
		}
	}
	return 0, fmt.Errorf("invalid size %q: expected a value such as 67108864, 64MiB or 1GiB", text)
}
