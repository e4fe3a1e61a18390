package slot

import (
	"bytes"
	"testing"
)

// FuzzParseSet: only data of the right length is a set, and it has exactly the slots that All
// lists.
func FuzzParseSet(f *testing.F) {
	f.Add(FullSet()[:])
	f.Add(SetOf(0, 7, Count-1)[:])
	f.Add([]byte{1})

	f.Fuzz(func(t *testing.T, data []byte) {
		if set, err := ParseSet(data); (err == nil) != (len(data) == SetBytes) || (err == nil && !bytes.Equal(set[:], data)) {
			t.Fatalf("%d bytes parse as a set: %v", len(data), err)
		}

		var padded [SetBytes]byte
		copy(padded[:], data)
		set, err := ParseSet(padded[:])
		if err != nil {
			t.Fatal(err)
		}

		rebuilt, n := new(Set), 0
		for s := range set.All() {
			if !set.Has(s) {
				t.Fatalf("slot %d is listed and not in the set", s)
			}
			rebuilt.Add(s)
			n++
		}
		if *rebuilt != *set || n != set.Len() {
			t.Fatalf("a set of %d slots lists %d", set.Len(), n)
		}
	})
}

// FuzzOf: a key has exactly one slot, which its tag determines.
func FuzzOf(f *testing.F) {
	f.Add([]byte("a{tag}b"))
	f.Add([]byte("{}{x}"))
	f.Add([]byte("{"))
	f.Fuzz(func(t *testing.T, key []byte) {
		s := Of(key)
		if s >= Count {
			t.Fatalf("key %x has slot %d", key, s)
		}
		if bytes.ContainsAny(key, "{}") {
			return
		}
		if tagged := Of(append(append([]byte("x{"), key...), "}y"...)); len(key) > 0 && tagged != s {
			t.Fatalf("key %x has slot %d, as a tag %d", key, s, tagged)
		}
	})
}
