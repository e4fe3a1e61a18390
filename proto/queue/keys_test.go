package queue

import (
	"strings"
	"testing"
)

const somePosition = "90334546b5d20000000000a0001"

// TestOwnTimer: only the exact ID of a delivery names its timer, so that a mistyped or shared one cannot end another delivery.
func TestOwnTimer(t *testing.T) {
	p := PrefixOf("jobs")
	moved, timer := p.Deliver(&Message{ID: somePosition}, "" /* bucket */, 0 /* maxAttempts */)
	id, _ := p.IDOf(moved.Key)
	if got, ok := p.OwnTimer(id); !ok || got != timer {
		t.Errorf("got %q and %t for %s, want %q", got, ok, id, timer)
	}

	for _, other := range []string{strings.TrimSuffix(id, "1") + "2", "7f-" + somePosition + ".1", somePosition, ""} {
		if got, ok := p.OwnTimer(other); ok {
			t.Errorf("got the timer %q for %q, want none", got, other)
		}
	}
}

// FuzzSplit: a key that Split accepts is the key of that queue, part and bucket, and After always advances.
func FuzzSplit(f *testing.F) {
	for _, key := range []string{"r/" + somePosition, "t/1f", "p/1f/" + somePosition + ".2", "d/" + somePosition, "p/1f/x/y", "r/", "t//"} {
		f.Add("queue/{jobs}/" + key)
		f.Add("queue/{a}/p/9/x}/" + key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		if outer := PrefixOf("a"); strings.HasPrefix(key, outer.Key(Taken, "")) && outer.After(key) <= key {
			t.Errorf("the search resumes at %q after %q", outer.After(key), key)
		}

		p, part, bucket, ok := Split(key)
		if !ok {
			return
		}
		if !strings.HasPrefix(key, p.Key(part, bucket)) {
			t.Errorf("%q was split into %q, %q and %q", key, p, part, bucket)
		}
		if _, isMessage := p.IDOf(key); part != Timers && !isMessage {
			t.Errorf("%q is not a message of %q", key, p)
		}
	})
}
