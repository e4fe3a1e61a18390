// Package bytesize formats and parses human-readable byte sizes.
package bytesize

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
)

// units[i] is the prefix letter for 1024^i. The leading space is a placeholder for plain bytes.
const units = " KMGTPE"

// Format returns a size in the largest unit in which it is at least 1, such as "1.4 GiB".
func Format(n uint64) string {
	const unit = 1024
	if n < unit {
		return fmt.Sprintf("%d B", n)
	}
	v := float64(n) / unit
	names := units[1:]
	for v >= unit && len(names) > 1 {
		v = v / unit
		names = names[1:]
	}
	return fmt.Sprintf("%.1f %ciB", v, names[0])
}

var sizeRE = regexp.MustCompile(`(?i)^([0-9]+(?:\.[0-9]+)?)\s*(?:([KMGTPE])i?)?B?$`)

// Parse parses the result of Format, and other spellings: 1GiB, 1Gi, 1G, 1gb, 1073741824. All units are powers of 1024.
func Parse(text string) (int64, error) {
	parts := sizeRE.FindStringSubmatch(strings.TrimSpace(text))
	if parts != nil {
		number, unit := parts[1], parts[2]
		power := strings.Index(units, strings.ToUpper(unit)) // 0 if there is no unit
		n, err := strconv.ParseFloat(number, 64)
		n = math.Round(n * math.Pow(1024, float64(power)))
		if err == nil && n >= 1 && n <= 1<<62 {
			return int64(n), nil
		}
	}
	return 0, fmt.Errorf("invalid size %q: expected a value such as 67108864, 64MiB or 1GiB", text)
}
