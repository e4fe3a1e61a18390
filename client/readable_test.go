package client

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestReadableParts: for random permissions, the parts of a range contain each of its readable keys once and in order.
func TestReadableParts(t *testing.T) {
	names := []string{"", "a", "a\x00", "a/", "a/b", "a/b/c", "a/c", "a0", "b", "b\xff", "c", "\xff", "\xff\xff"}
	rng := seeded.Rand(t)
	pick := func() string { return names[rng.IntN(len(names))] }
	for range 5000 {
		permissions := []Permission{{Kind: "write"}}
		for range rng.IntN(6) {
			permissions = append(permissions, Permission{Kind: "read", Prefix: pick(), Exact: rng.IntN(2) == 0})
		}
		r, prefix, from := Readable{spans: readableSpans(permissions)}, pick(), pick()

		var got, want []string
		for _, key := range names {
			allows := func(p Permission) bool { return key == p.Prefix || (!p.Exact && strings.HasPrefix(key, p.Prefix)) }
			if key >= from && strings.HasPrefix(key, prefix) && slices.ContainsFunc(permissions[1:], allows) {
				want = append(want, key)
			}
		}
		for _, part := range r.parts(Prefix(prefix), From(from)) {
			for _, key := range names {
				if r.Overlaps(prefix) && part.contains(key) {
					got = append(got, key)
				}
			}
		}
		if !slices.Equal(got, want) {
			t.Fatalf("prefix %q from %q with %v: got the keys %q, want %q", prefix, from, permissions, got, want)
		}
	}
}
