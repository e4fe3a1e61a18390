package backup

import (
	"os"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/duration"
)

// zonedLayouts and localLayouts are the formats for times with and without an offset from UTC. parsePastTime also accepts a T
// instead of the space.
var (
	zonedLayouts = []string{"2006-01-02 15:04:05Z07:00", "2006-01-02 15:04Z07:00"}
	localLayouts = []string{"2006-01-02 15:04:05", "2006-01-02 15:04", "2006-01-02"}
)

// parsePastTime parses a time in the past, or a duration such as 5m, which means five minutes ago.
func parsePastTime(text string, now time.Time) (time.Time, error) {
	// Require a unit, because a bare number may be intended as a date.
	if ago, err := duration.ParseWithUnit(text); err == nil {
		return now.Add(-ago), nil
	}

	normalized := strings.Replace(text, "T", " ", 1)
	for _, layout := range zonedLayouts {
		if parsed, err := time.Parse(layout, normalized); err == nil {
			return requirePast(text, parsed, now)
		}
	}

	for _, layout := range localLayouts {
		parsed, err := time.ParseInLocation(layout, normalized, time.Local) //nolint:gosmopolitan // the user's own zone
		switch {
		case err != nil:
			continue
		case isZoneUnknown():
			return now, cli.Usagef("unknown time zone TZ=%s makes %q ambiguous: include a UTC offset, as in 2026-12-20T14:03:00+01:00",
				os.Getenv("TZ"), text)
		case occursTwice(parsed):
			return now, cli.Usagef("%q is ambiguous because of a daylight saving time change: include a UTC offset, as in %s",
				text, parsed.Format(time.RFC3339))
		}
		return requirePast(text, parsed, now)
	}
	return now, cli.Usagef(`invalid time %q: use a timestamp such as "2026-12-20 14:03", or 5m for five minutes ago`, text)
}

// occursTwice reports whether t falls in the hour that repeats when daylight saving time ends.
func occursTwice(t time.Time) bool {
	clock := formatClock(t)
	return formatClock(t.Add(time.Hour)) == clock || formatClock(t.Add(-time.Hour)) == clock
}

// formatClock returns what a wall clock shows, without the time zone.
func formatClock(t time.Time) string { return t.Format(time.DateTime) }

func requirePast(text string, t, now time.Time) (time.Time, error) {
	if t.After(now) {
		return t, cli.Usagef("%s is in the future", text)
	}
	return t, nil
}

// isZoneUnknown reports whether Go uses UTC because it does not support the value of TZ. It only knows names from the time
// zone database, but TZ may also be a POSIX rule such as CET-1CEST.
func isZoneUnknown() bool {
	isUTC := strings.Trim(os.Getenv("TZ"), ":UTC+-0") == ""   // UTC0 is a rule for UTC
	return !isUTC && time.Local.String() == time.UTC.String() //nolint:gosmopolitan // the user's own zone
}
