package pointintime

import (
	"errors"
	"strconv"
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

var now = time.Date(2026, 12, 20, 15, 0, 0, 0, time.UTC)

// TestParse: times are parsed in the given time zone, and ambiguous ones are rejected.
func TestParse(t *testing.T) {
	for _, c := range []struct {
		zone, text string
		want       string // the time in UTC, or a substring of the error
	}{
		{"Europe/Berlin", "5m", "2026-12-20T14:55:00Z"},
		{"Europe/Berlin", "2d", "2026-12-18T15:00:00Z"},
		{"Europe/Berlin", "now", "2026-12-20T15:00:00Z"},
		{"Europe/Berlin", "900000000000000", "2026-12-18T03:09:22.5Z"},
		{"Europe/Berlin", "300", "not a revision"},
		{"Europe/Berlin", "20261219", "not a revision"},
		{"Europe/Berlin", "1797778800000", "not a revision"},
		{"Europe/Berlin", "20261219140300", "not a revision"},
		{"Europe/Berlin", "2026-12-20 14:03", "2026-12-20T13:03:00Z"},
		{"Europe/Berlin", "2026-12-20T14:03:07", "2026-12-20T13:03:07Z"},
		{"Europe/Berlin", "2026-07-01", "2026-06-30T22:00:00Z"},
		{"Europe/Berlin", "2026-12-20T14:03:00.250Z", "2026-12-20T14:03:00.25Z"},
		{"Europe/Berlin", "2026-12-20 14:03+05:00", "2026-12-20T09:03:00Z"},
		{"Europe/Berlin", "2026-10-25 02:30", "ambiguous because of a daylight saving"},
		{"Europe/Berlin", "2026-10-25T02:30+01:00", "2026-10-25T01:30:00Z"},
		{"Europe/Berlin", "yesterday", "expected a revision"},
		{"Europe/Berlin", "-5m", "expected a revision"},
		{"Europe/Berlin", "", "expected a revision"},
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

		point, err := Parse(c.text, now, zone)
		got := revision.Time(point.First).Format(time.RFC3339Nano)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("TZ=%s, %q: got %s, want %s", c.zone, c.text, got, c.want)
		}
	}
}

// TestTimestampWithoutZone: a server does not guess the time zone of its caller.
func TestTimestampWithoutZone(t *testing.T) {
	if _, err := Parse("2026-12-20 14:03", now, nil /* zone */); !errors.Is(err, errNoOffset) {
		t.Errorf("got %v, want %v", err, errNoOffset)
	}
}

// TestFormsAgree: the revision of a write, its printed time in any zone and its age all select a point that contains the write.
func TestFormsAgree(t *testing.T) {
	rng := seeded.Rand(t)
	for range 10_000 {
		age := time.Duration(1+rng.Int64N(1e11)) * time.Millisecond
		written := now.Add(-age)
		rev := revision.FromTime(written) + rng.Uint64N(1<<revision.CounterBits)
		zone := time.FixedZone("zone", (rng.IntN(105)-48)*15*60)
		for text, form := range map[string]Form{
			strconv.FormatUint(rev, 10):                        Revision,
			written.In(zone).Format(time.RFC3339Nano):          Timestamp,
			written.In(zone).Format("2006-01-02 15:04:05.000"): Timestamp,
			age.String(): Age,
		} {
			want := Point{First: rev, Last: rev, Form: form}
			if form != Revision {
				want.First = revision.FromTime(written)
				want.Last = revision.FromTime(written.Add(time.Millisecond)) - 1
			}
			if got, err := Parse(text, now, zone); got != want || err != nil {
				t.Fatalf("%q: got %+v and error %v, want %+v", text, got, err, want)
			}
		}
	}
}

// FuzzParse: an accepted point has revisions, and is no number of seconds or Unix time.
func FuzzParse(f *testing.F) {
	for _, seed := range []string{"now", "0", "300", "1799463600", "1d2h", "65535d", "900000000000000", "0001-01-01", "9999-12-31T23:59:59.999-23:59"} {
		f.Add(seed)
	}
	zone := time.FixedZone("zone", 3600)
	f.Fuzz(func(t *testing.T, text string) {
		got, err := Parse(text, now, zone)
		if _, numberErr := strconv.ParseUint(text, 10, 32); numberErr == nil && err == nil {
			t.Fatalf("Parse accepts the ambiguous number %q", text)
		}
		if err == nil && (got.First == 0 || got.Last < got.First || got.Last >= 1<<63) {
			t.Fatalf("%q: got the revisions %d to %d", text, got.First, got.Last)
		}
	})
}
