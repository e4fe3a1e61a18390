package backup

import (
	"strings"
	"testing"
	"time"
)

// TestParsePastTime: times are parsed in the time zone of this host, and ambiguous ones are rejected.
func TestParsePastTime(t *testing.T) {
	savedZone := time.Local //nolint:gosmopolitan // the user's own zone
	defer func() { time.Local = savedZone }()

	now := time.Date(2026, 12, 20, 15, 0, 0, 0, time.UTC)
	for _, c := range []struct {
		zone, text string
		want       string // the time in UTC, or a substring of the error
	}{
		{"Europe/Berlin", "5m", "2026-12-20T14:55:00Z"},
		{"Europe/Berlin", "2d", "2026-12-18T15:00:00Z"},
		{"Europe/Berlin", "20261219", "invalid time"},
		{"Europe/Berlin", "2026-12-20 14:03", "2026-12-20T13:03:00Z"},
		{"Europe/Berlin", "2026-12-20T14:03:07", "2026-12-20T13:03:07Z"},
		{"Europe/Berlin", "2026-07-01", "2026-06-30T22:00:00Z"},
		{"Europe/Berlin", "2026-12-20T14:03:00.250Z", "2026-12-20T14:03:00.25Z"},
		{"Europe/Berlin", "2026-12-20 14:03+05:00", "2026-12-20T09:03:00Z"},
		{"Europe/Berlin", "2026-10-25 02:30", "ambiguous because of a daylight saving"},
		{"Europe/Berlin", "2026-10-25T02:30+01:00", "2026-10-25T01:30:00Z"},
		{"Europe/Berlin", "2026-12-20 16:01", "in the future"},
		{"Europe/Berlin", "yesterday", "invalid time"},
		{"", "2026-12-20 14:03", "2026-12-20T14:03:00Z"},
		{"UTC0", "2026-12-20 14:03", "2026-12-20T14:03:00Z"},
		{"CET-1CEST", "2026-12-20 14:03", "unknown time zone TZ=CET-1CEST"},
		{"CET-1CEST", "2026-12-20T14:03:00+01:00", "2026-12-20T13:03:00Z"},
		{"CET-1CEST", "5m", "2026-12-20T14:55:00Z"},
	} {
		t.Setenv("TZ", c.zone)
		zone, err := time.LoadLocation(c.zone)
		if err != nil {
			zone = time.UTC // as package time has it at its start
		}
		time.Local = zone //nolint:gosmopolitan // see above

		got, err := parsePastTime(c.text, now)
		if (err != nil && !strings.Contains(err.Error(), c.want)) || (err == nil && got.UTC().Format(time.RFC3339Nano) != c.want) {
			t.Errorf("TZ=%s, %s: %v, %v, want %s", c.zone, c.text, got.UTC(), err, c.want)
		}
	}
}
