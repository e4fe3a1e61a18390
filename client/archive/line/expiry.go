package line

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
)

const timeFormat = "2006-01-02T15:04:05.000Z07:00"

// FormatExpiry returns a time in RFC 3339. It rounds up to a millisecond, so that a key never expires early.
func FormatExpiry(at time.Time) string { return at.Add(time.Millisecond - 1).UTC().Format(timeFormat) }

// ParseExpiry parses a time in RFC 3339.
func ParseExpiry(text string) (time.Time, error) {
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return at, fmt.Errorf("%.40q is not a time such as 2030-01-02T03:04:05Z", text)
	}
	return at, nil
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
		e.At = time.Now().Add(time.Duration(min(max(*f.LeftMs, 0), maxMs)) * time.Millisecond)
	default:
		e.At = time.Now().Add(e.TTL)
	}
	return e, err
}
