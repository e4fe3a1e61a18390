// Package pointintime parses user-supplied points in time: a revision, a timestamp or an age.
//
// This package is not a stable API; see docs/internals/formats.md.
package pointintime

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/duration"
	"github.com/kvd-io/kvd/proto/revision"
)

// Point is a point in time.
type Point struct {
	// First and Last are its lowest and highest revision, which are not 0. They differ for a time, which has a precision of
	// one millisecond.
	First, Last uint64
	Form        Form
}

// Form is the way in which a point was given.
type Form int

// The forms of a point.
const (
	Revision Form = iota
	Timestamp
	Age
	Now // an age of 0
)

// IsRelative reports whether the same text means another point later.
func (p Point) IsRelative() bool { return p.Form == Age || p.Form == Now }

// IsFuture reports whether p is a timestamp after now. Only the cluster can tell that of a revision.
func (p Point) IsFuture(now time.Time) bool {
	return p.Form == Timestamp && revision.Time(p.First).After(now)
}

// minRevision is a revision of October 2020. Lower numbers are likely to be seconds, dates or Unix times.
const minRevision = 100_000_000_000_000

// The formats of timestamps with and without an offset from UTC. A T may replace the space, and seconds may have a fraction.
var (
	zonedLayouts = []string{"2006-01-02 15:04:05Z07:00", "2006-01-02 15:04Z07:00"}
	localLayouts = []string{"2006-01-02 15:04:05", "2006-01-02 15:04", "2006-01-02"}
)

var (
	errInvalid     = errors.New("expected a revision, a timestamp such as 2026-12-20T14:03:00Z, an age such as 5m, or now")
	errNotRevision = errors.New("the number is not a revision: an age needs a unit, as in 300s, and a date needs hyphens")
	errNoOffset    = errors.New("the timestamp needs a UTC offset, as in 2026-12-20T14:03:00Z")
)

// Parse parses a revision, a timestamp, an age such as 5m, or "now". zone is that of timestamps without an offset from UTC. If
// it is nil, they are rejected.
func Parse(text string, now time.Time, zone *time.Location) (Point, error) {
	if text == "now" {
		return ago(now, 0), nil
	}
	if age, err := duration.ParseWithUnit(text); err == nil {
		return ago(now, age), nil
	}
	if number, err := strconv.ParseUint(text, 10, 63); err == nil {
		if number < minRevision {
			return Point{}, errNotRevision
		}
		return Point{First: number, Last: number, Form: Revision}, nil
	}

	t, err := parseTimestamp(strings.Replace(text, "T", " ", 1), zone)
	if err != nil {
		return Point{}, err
	}
	return at(t, Timestamp), nil
}

func ago(now time.Time, age time.Duration) Point {
	if age == 0 {
		return at(now, Now)
	}
	return at(now.Add(-age), Age)
}

func at(t time.Time, form Form) Point {
	first := revision.FromTime(t)
	return Point{First: max(first, 1), Last: first + revision.FromDuration(time.Millisecond) - 1, Form: form}
}

func parseTimestamp(text string, zone *time.Location) (time.Time, error) {
	for _, layout := range zonedLayouts {
		if t, err := time.Parse(layout, text); err == nil {
			return t, nil
		}
	}

	for _, layout := range localLayouts {
		if _, err := time.Parse(layout, text); err != nil {
			continue
		}
		if zone == nil {
			return time.Time{}, errNoOffset
		}

		t, _ := time.ParseInLocation(layout, text, zone) // the layout matches
		switch {
		case isUnknown(zone):
			return t, fmt.Errorf("unknown time zone TZ=%s: %w", os.Getenv("TZ"), errNoOffset)
		case occursTwice(t):
			return t, fmt.Errorf("it is ambiguous because of a daylight saving time change: include a UTC offset, as in %s", t.Format(time.RFC3339))
		}
		return t, nil
	}
	return time.Time{}, errInvalid
}

// occursTwice reports whether t falls in the hour that repeats when daylight saving time ends.
func occursTwice(t time.Time) bool {
	clock := t.Format(time.DateTime)
	return t.Add(time.Hour).Format(time.DateTime) == clock || t.Add(-time.Hour).Format(time.DateTime) == clock
}

// isUnknown reports whether zone is UTC only because Go does not support the value of TZ. It knows the names of the time zone
// database, but TZ may also be a POSIX rule such as CET-1CEST.
func isUnknown(zone *time.Location) bool {
	isUTC := strings.Trim(os.Getenv("TZ"), ":UTC+-0") == "" // UTC0 is a rule for UTC
	return !isUTC && zone.String() == time.UTC.String()
}
