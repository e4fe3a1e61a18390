package issuedkey

import (
	"math"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestIssuedKeyFormat: a retry may reach a node of another release.
func TestIssuedKeyFormat(t *testing.T) {
	const want = "kvd-issued-AAAAAAAAAAEAAAAAAAAAAgAAAAAAAAADAAAAAAAAAAQABY1olD7YkFOg"
	if got := (Key{ClientID: 1, Owner: 2, Revision: 3, Nonce: 4, Request: 5}).Encode("cluster"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestIssuedKeyRoundTrip: only the cluster that has issued a key accepts it.
func TestIssuedKeyRoundTrip(t *testing.T) {
	rng := seeded.Rand(t)
	for range 1000 {
		key := Key{ClientID: rng.Uint64() | 1, Owner: rng.Uint64(), Revision: rng.Uint64() | 1, Nonce: rng.Uint64(), Request: uint16(rng.Uint32())}
		if got, ok := Parse(key.Encode("a"), "a"); !ok || got != key {
			t.Fatalf("got %+v and %t, want %+v", got, ok, key)
		}
		if _, ok := Parse(key.Encode("a"), "b"); ok {
			t.Fatalf("another cluster has accepted %+v", key)
		}
	}
}

// TestNextIssuedKey: a client ID ends with its request numbers, and with its owner.
func TestNextIssuedKey(t *testing.T) {
	key := New(1, 10)
	if next := key.Next(1, 20); next.ClientID != key.ClientID || next.Request != 1 || next.Revision != 20 {
		t.Errorf("got %+v after %+v, want the next request", next, key)
	}
	last := key
	last.Request = math.MaxUint16
	for _, next := range []Key{key.Next(2, 20), last.Next(1, 20)} {
		if next.ClientID == key.ClientID || next.Request != 0 {
			t.Errorf("got %+v, want a new client ID", next)
		}
	}
}

func FuzzParseIssuedKey(f *testing.F) {
	f.Add(New(1, 2).Encode("cluster"))
	f.Add(Prefix)
	f.Fuzz(func(t *testing.T, text string) {
		// The decoder skips line breaks, which a header cannot contain.
		key, ok := Parse(text, "cluster")
		if ok && !strings.ContainsAny(text, "\r\n") && key.Encode("cluster") != text {
			t.Errorf("got %s, want %s", key.Encode("cluster"), text)
		}
	})
}
