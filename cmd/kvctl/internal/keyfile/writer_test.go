package keyfile_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
)

// TestCSVHasNoFormulas: a cell that a spreadsheet would run is written in base64, and read back unchanged.
func TestCSVHasNoFormulas(t *testing.T) {
	for cell, wantPlain := range map[string]bool{
		"=1+1": false, "@SUM(1)": false, "+A1": false, "-1+A1": false, "\t=1": false, " =1": false, "a;=1": false, "a\t=1": false,
		"a\n=1": false,

		"-5": true, "+1.5e3": true, "a=b": true, "a@example.com": true, "a-b;c": true,
	} {
		var out strings.Builder
		w, err := keyfile.NewWriter(&out, "keys.csv", "")
		if err != nil {
			t.Fatal(err)
		}
		if err := w.Add(&line.KeyVersion{Key: cell, Value: []byte(cell)}); err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}

		if plain := strings.Contains(out.String(), cell); plain != wantPlain {
			t.Errorf("%q: wrote %q, want plain text = %t", cell, &out, wantPlain)
		}
		if got, want := readKeys(t, out.String(), keyfile.Options{}), fmt.Sprintf("2:%s=%[1]s", cell); got != want {
			t.Errorf("read %q, want %q", got, want)
		}
	}
}

// A CSV file never makes a key permanent because its TTL is unreadable or was cut off.
func TestCSVWithBadTTL(t *testing.T) {
	const header = "key,value,base64,ttl_expires\n"
	for row, want := range map[string]string{
		"a,1,,1/2/30\n":  "line 2: invalid ttl_expires",
		"a,1,,2030-01-0": "line 2: invalid ttl_expires",
		"a,1,,":          "may be truncated",
		"a,1,":           "is truncated",
	} {
		if got := readKeys(t, header+row, keyfile.Options{}); !strings.Contains(got, want) {
			t.Errorf("%q: got %q, want %q", row, got, want)
		}
	}
}
