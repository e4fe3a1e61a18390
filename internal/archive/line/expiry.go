package line

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"regexp"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

const timeFormat = "2006-01-02T15:04:05.000Z07:00"

// FormatExpiry returns a time in RFC 3339. It rounds up to a millisecond, so that a key never expires early.
func FormatExpiry(at time.Time) string { return at.Add(time.Millisecond - 1).UTC().Format(timeFormat) }

var (
	// isoTimeRE matches the date, the hour and minute, the seconds, and the rest of a time that begins with its year.
	isoTimeRE = regexp.MustCompile(`^(\d{4}[-/]\d\d[-/]\d\d)[T ](\d\d?:\d\d)(:\d\d(?:[.,]\d+)?)? ?(.*)$`)
	// unixTimeRE matches seconds and optional milliseconds since 1970. A shorter number is more likely a duration or a date.
	unixTimeRE = regexp.MustCompile(`^([1-9]\d{9})(?:(\d{3})|\.(\d+))?$`)
	// zoneLayouts omit abbreviations such as CST, which are ambiguous.
	zoneLayouts = []string{"Z07:00", "Z0700", "Z07", "UTC", "GMT"}
)

// ErrNoZone means that a time is ambiguous, because it has no offset from UTC.
var ErrNoZone = errors.New("has no time zone: append Z for UTC, or an offset such as +01:00")

// ParseExpiry parses a time in RFC 3339, in the variants of it that databases print, as an HTTP date, or as Unix time.
func ParseExpiry(text string) (time.Time, error) {
	if m := unixTimeRE.FindStringSubmatch(text); m != nil {
		if sinceEpoch, err := time.ParseDuration(m[1] + "." + m[2] + m[3] + "s"); err == nil {
			return time.Unix(0, 0).Add(sinceEpoch), nil
		}
	}

	layout, normalized := "Mon, 2 Jan 2006 15:04:05 ", text
	if m := isoTimeRE.FindStringSubmatch(strings.ToUpper(text)); m != nil {
		if m[4] == "" {
			return time.Time{}, fmt.Errorf("%.40q %w", text, ErrNoZone)
		}
		layout = time.DateTime + " "
		normalized = strings.ReplaceAll(m[1], "/", "-") + " " + m[2] + cmp.Or(m[3], ":00") + " " + m[4]
	}
	for _, zone := range zoneLayouts {
		// Callers would take the zero time for a key without a TTL.
		if at, err := time.Parse(layout+zone, normalized); err == nil && !at.IsZero() {
			return at, nil
		}
	}
	return time.Time{}, fmt.Errorf("%.40q is not a time such as 2030-01-02T03:04:05Z, with the year first, a time of day and an offset from UTC", text)
}

func appendExpiry(b []byte, e *client.Expiry) []byte {
	b = appendNonZero(b, "ttl_ms", uint64(e.TTL.Milliseconds()))
	b = appendString(append(b, `,"expires":`...), FormatExpiry(e.At))
	if e.Owner != "" {
		b = appendString(append(b, `,"owner":`...), e.Owner)
	}
	return b
}

// expiry returns the TTL of a line that has one. Without a time of expiry, the remaining time starts now.
func (f *jsonFields) expiry() (_ *client.Expiry, err error) {
	maxMs := client.MaxLeaseTTL.Milliseconds()
	e := &client.Expiry{Owner: f.Owner}
	if f.TTLMs != nil {
		if *f.TTLMs < 1 || *f.TTLMs > maxMs {
			return nil, fmt.Errorf(`"ttl_ms" must be between 1 and %d`, maxMs)
		}
		e.TTL = time.Duration(*f.TTLMs) * time.Millisecond
	}

	switch {
	case f.Expires != "":
		e.At, err = ParseExpiry(f.Expires)
	case f.LeftMs != nil:
		const maxDurationMs = math.MaxInt64 / int64(time.Millisecond)
		e.At = time.Now().Add(time.Duration(min(max(*f.LeftMs, 0), maxDurationMs)) * time.Millisecond)
	default:
		e.At = time.Now().Add(e.TTL)
	}
	return e, err
}
