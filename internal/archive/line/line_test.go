package line_test

import (
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRoundTrip: any key and value survive encoding and decoding.
func TestRoundTrip(t *testing.T) {
	rng := seeded.Rand(t)
	for range 20_000 {
		l := &line.KeyVersion{
			Key:            "k" + randomText(rng),
			Value:          []byte(randomText(rng)),
			CreateRevision: rng.Uint64N(1 << 53),
			ModRevision:    rng.Uint64N(1 << 53),
			Version:        rng.Uint64N(9),
		}
		if rng.IntN(9) == 0 {
			l.Lease = rng.Uint64()
		}
		if rng.IntN(9) == 0 {
			at := time.UnixMilli(rng.Int64N(1 << 42)).UTC()
			l.Expiry = &client.Expiry{TTL: time.Duration(rng.IntN(1e6)) * time.Millisecond, At: at, Owner: "ann"[:rng.IntN(4)]}
		}
		if rng.IntN(9) == 0 {
			l.Deleted, l.Value = true, nil
		}

		data := line.Encode(l)
		if strings.Count(string(data), "\n") != 1 {
			t.Fatalf("not one line: %q", data)
		}
		back, err := line.Decode(data)
		if err != nil || !reflect.DeepEqual(back, l) {
			t.Fatalf("%+v came back as %+v, %v, from %s", l, back, err, data)
		}
	}
}

func randomText(rng *rand.Rand) string {
	pieces := []string{"a", "\"", "\\", "\n", "\r\n", "\x00", "\xff", "é", "\u2028", "<&>", " ", "\ufeff", "'"}
	var s strings.Builder
	for range rng.IntN(6) {
		s.WriteString(pieces[rng.IntN(len(pieces))])
	}
	return s.String()
}

// TestDecode: lines that users write by hand are accepted, or the error says what is wrong with them.
func TestDecode(t *testing.T) {
	for data, want := range map[string]string{
		`{"key":"a","text":"1"}`:                           "a=1",
		`{"key":"a","value":"MQ=="}`:                       "a=1",
		`{"key":"a","text":"1","value":"MQ==","lease":""}`: "a=1",
		`{"key":"a","value":"MQ==","value_base64":"MQ=="}`: "a=1",
		`{"key_base64":"/w==","text":""}`:                  "\xff=",
		`{"key":"a","text":"1","ttl_ms":5000,"left_ms":0}`: "a=1",
		`{"key":"a","text":"1","ttl_ms":0}`:                `"ttl_ms" must be between`,
		`{"key":"a","text":"1","ttl_ms":"5s"}`:             "expected a number of milliseconds",
		`{"key":"a","text":"1","expires":"soon"}`:          "is not a time",
		`{"key":"a","text":1}`:                             `"text" is a number: expected a string`,
		`{"key":"a","value":"%"}`:                          "invalid base64",
		`{"key":"a"}`:                                      `"a" has no value`,
		`{"text":"a"}`:                                     "missing key",
		`{"key":"a","text":"1","ttl":5}`:                   `unknown field "ttl"`,
		`{"key":"a","text":"1","value":"Mg=="}`:            "differ",
		`{"key":"a","text":"1"} {"key":"b","text":"1"}`:    "one object per line",
		`{"key":"a","text":"1"`:                            "truncated",
		`{"key":"a","text":"1","lease":"x"}`:               "invalid lease ID",
		`{"key":"a","text":"1","mod_revision":"3"}`:        `"mod_revision" is a string: expected a revision`,
		`{"key":"a","key_base64":"YQ==","text":"1"}`:       "both",
	} {
		l, err := line.Decode([]byte(data))
		var got string
		if err != nil {
			got = err.Error()
		} else {
			got = l.Key + "=" + string(l.Value)
		}

		if !strings.Contains(got, want) {
			t.Errorf("%s: %q, want %q", data, got, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add([]byte(`{"key":"a","text":"1","mod_revision":7}`))
	f.Add([]byte(`{"key_base64":"/w==","value":"AA=="}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		l, err := line.Decode(data)
		if err != nil {
			return
		}
		if l.Deleted {
			l.Value = nil
		}
		back, err := line.Decode(line.Encode(l))
		if err != nil || back.Key != l.Key || string(back.Value) != string(l.Value) {
			t.Fatalf("%q: %+v came back as %+v, %v", data, l, back, err)
		}
	})
}
