package filter

import (
	"strings"
	"testing"
)

// A short pattern that compiles to a large program is rejected, and realistic ones are not.
func TestSizeLimit(t *testing.T) {
	for pattern, wantRejected := range map[string]bool{
		`^\pL{1,63}$`: false,
		strings.Repeat("some-service-[0-9]+|other|", 100): false,
		strings.Repeat("a{1000}", 100):                    true,
		"[" + strings.Repeat(`\pL`, 1000) + "]":           true,
	} {
		_, err := Parse[struct{ Name string }]("Name matches `" + pattern + "`")
		if (err != nil) != wantRejected {
			t.Errorf("%.30s: got %v, want a rejection: %t", pattern, err, wantRejected)
		}
	}
}
