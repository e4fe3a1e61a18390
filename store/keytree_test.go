package store

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestKeyTree: whatever prefixes the keys share, and in whatever order they are inserted, the tree iterates over them in
// order, and finds the position of any key.
func TestKeyTree(t *testing.T) {
	rng := seeded.Rand(t)
	for range 20 {
		var tree keyTree
		var keys [][]byte
		seen := make(map[string]bool)
		next := newKeyGenerator(rng)
		for range rng.IntN(8000) {
			key := next()
			if seen[string(key)] {
				continue
			}
			seen[string(key)] = true
			tree.insert(&keyEntry{key: key})
			keys = append(keys, key)
		}
		slices.SortFunc(keys, bytes.Compare)

		for range 200 {
			from := next()
			pos, found := slices.BinarySearchFunc(keys, from, bytes.Compare)
			expectKeys(t, keys[pos:], func(fn func(*keyEntry) bool) { tree.ascend(from, fn) })
			if found {
				pos++
			}
			before := slices.Clone(keys[:pos])
			slices.Reverse(before)
			expectKeys(t, before, func(fn func(*keyEntry) bool) { tree.descend(from, fn) })
		}

		visited := 0
		tree.ascend(nil, func(e *keyEntry) bool { visited++; return bytes.Equal(e.key, keys[visited-1]) })
		tree.descend(nil, func(e *keyEntry) bool { visited--; return bytes.Equal(e.key, keys[visited]) })
		if visited != 0 {
			t.Fatalf("%d keys: all of them are not the same in both directions", len(keys))
		}
	}
}

// newKeyGenerator returns a generator of random keys with shared prefixes.
func newKeyGenerator(rng *rand.Rand) func() []byte {
	letters := []byte{0, 1, 'a', 'b', 0xFF}[rng.IntN(4):]
	front := bytes.Repeat([]byte{'x'}, rng.IntN(20))
	rising := rng.IntN(3) == 0
	last := uint64(0)

	return func() []byte {
		if rising {
			last += rng.Uint64N(3)
			key := slices.Clone(front)
			for shift := 56; shift >= 0; shift -= 8 {
				key = append(key, byte(last>>shift))
			}
			return key
		}

		key := slices.Clone(front[:len(front)-rng.IntN(len(front)+1)/4])
		for range 1 + rng.IntN(16) {
			key = append(key, letters[rng.IntN(len(letters))])
		}
		return key
	}
}

// expectKeys checks the first keys of an iteration.
func expectKeys(t *testing.T, want [][]byte, walk func(func(*keyEntry) bool)) {
	t.Helper()
	want = want[:min(len(want), 100)]
	var got [][]byte
	walk(func(e *keyEntry) bool {
		if len(got) < len(want) {
			got = append(got, e.key)
		}
		return len(got) < len(want)
	})
	if !slices.EqualFunc(got, want, bytes.Equal) {
		t.Fatalf("got %q, want %q", got, want)
	}
}
