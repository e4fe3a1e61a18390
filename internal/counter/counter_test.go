package counter

import (
	"errors"
	"math"
	"math/big"
	"strings"
	"testing"
)

// FuzzAdd: Add agrees with arbitrary-precision arithmetic.
func FuzzAdd(f *testing.F) {
	values := []string{"", "0", "-1", "+1", " 41\r\n", "1.5", "1_0", "0x1", "9223372036854775807", "9223372036854775808", "-9223372036854775808"}
	for _, value := range values {
		for _, delta := range []int64{0, 1, -1, math.MaxInt64, math.MinInt64} {
			f.Add(value, delta)
		}
	}

	f.Fuzz(func(t *testing.T, value string, delta int64) {
		var wantErr error
		want, ok := new(big.Int).SetString(strings.TrimSpace(value), 10)
		if !ok || !want.IsInt64() {
			wantErr = ErrNotInteger
		} else if !want.Add(want, big.NewInt(delta)).IsInt64() {
			wantErr = ErrOverflow
		}

		sum, err := Add([]byte(value), delta)
		if !errors.Is(err, wantErr) {
			t.Fatalf("%q%+d: got error %v, want %v", value, delta, err, wantErr)
		}
		if err == nil && string(Format(sum)) != want.String() {
			t.Errorf("%q%+d: got %d, want %v", value, delta, sum, want)
		}
	})
}
