package keyfile_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// readExpiry reads a CSV file with one key and an additional column.
func readExpiry(column, cell string) (time.Time, error) {
	data := "key,value," + column + "\na,1,\"" + strings.ReplaceAll(cell, `"`, `""`) + "\"\n"
	f, err := keyfile.Open("-", strings.NewReader(data), keyfile.Options{})
	if err != nil {
		return time.Time{}, err
	}
	for e, err := range f.Entries() {
		return e.Expires, err
	}
	return time.Time{}, fmt.Errorf("no key in %q", data)
}

// TestExpiryColumns: a column that may hold TTLs is read, or rejected with the cause. Virtual time starts on 2000-01-01.
func TestExpiryColumns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const inAnHour, permanent = "2000-01-01 01:00:00 +0000", "0001-01-01"
		for _, c := range [][3]string{
			{"ttl", "3600", inAnHour},
			{" TTL (s)", " 3600.0", inAnHour},
			{"expires_in", "60m", inAnHour},
			{"ttl_ms", "3600000", inAnHour},
			{"ExpiresAt", "2000-01-01 02:00+01", inAnHour},
			{"Expiry (UTC)", "2000-01-01 1:00", inAnHour},
			{"expires", "Sat, 01 Jan 2000 01:00:00 GMT", inAnHour},
			{"ttl", "", permanent},
			{"ttl", "-1", permanent},
			{"throttle", "5", "cannot be imported"},
			{"ttl", "0", "not a positive TTL"},
			{"ttl", "-2", "not a positive TTL"},
			{"ttl", "3.000", "not a positive TTL"},
			{"ttl", "99999999999999", "up to ten years"},
			{"expires", "2030-01-02 03:04:05", "has no time zone"},
			{"expires", "2030-01-02 03:04:05 CST", "is not a time"},
			{"expires", "0001-01-01T00:00:00Z", "is not a time"},
			{"expires", "3600", "is not a time"},
			{"ttl_hours", "1", "may hold TTLs"},
			{"sessionTtl", "1", "may hold TTLs"},
			{"ttl,expires", "1", "could both set the TTL"},
		} {
			at, err := readExpiry(c[0], c[1])
			got := at.UTC().String()
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, c[2]) {
				t.Errorf("%q in the column %q: got %s, want %s", c[1], c[0], got, c[2])
			}
		}
	})
}

// TestExpirySpellings: all supported spellings of a random time have the same meaning.
func TestExpirySpellings(t *testing.T) {
	rng := seeded.Rand(t)
	for range 50 {
		want := time.Unix(1e9+rng.Int64N(3e9), 0).In(time.FixedZone("", (rng.IntN(96)-48)*900))
		for _, text := range []string{
			want.Format(time.RFC3339), want.Format(time.RFC1123Z), want.Format("2006-01-02 15:04:05.000-0700"),
			want.Format("2006/01/02 15:04:05 -07:00"), want.UTC().Format("2006-01-02 15:04:05 MST"),
			fmt.Sprint(want.Unix()), fmt.Sprint(want.UnixMilli()),
		} {
			if got, err := readExpiry("expires", text); !got.Equal(want) {
				t.Fatalf("%q: got %v (%v), want %v", text, got, err, want)
			}
		}
	}
}

// TestDoubtfulTTL: neither truncation nor a field of another format changes a TTL silently.
func TestDoubtfulTTL(t *testing.T) {
	for data, want := range map[string]string{
		"key,value,ttl\na,1,36":                        `the TTL "36" may be truncated`,
		`{"key":"a","text":"1","ttl":5}`:               `unknown field "ttl"`,
		`{"key":"a","flags":0,"value":"MQ==","ttl":5}`: `"ttl" may hold a TTL`,
	} {
		if got := readKeys(t, data, keyfile.Options{}); !strings.Contains(got, want) {
			t.Errorf("%q: got %q, want %q", data, got, want)
		}
	}
}

// FuzzExpiry: only an empty cell or -1 makes a key permanent.
func FuzzExpiry(f *testing.F) {
	for _, seed := range []string{"3600", "1d2h", "1900000000.5", "0001-01-01 01:00+01"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, cell string) {
		text := strings.TrimSpace(cell)
		needsTTL := text != "" && !strings.HasPrefix(text, "-1")
		for _, column := range []string{"ttl", "ttl_ms", "expires", "expires_utc"} {
			if at, err := readExpiry(column, cell); needsTTL && err == nil && at.IsZero() {
				t.Errorf("%q in the column %s makes the key permanent", cell, column)
			}
		}
	})
}
