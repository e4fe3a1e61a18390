package queue

import (
	"slices"
	"strings"
	"testing"
)

// TestSelector: a selector has the queues whose names begin with its prefix, with or without a tag, and its key prefixes cover them.
func TestSelector(t *testing.T) {
	hooks, letters := Selector{NamePrefix: "hooks/"}, Selector{NamePrefix: "hooks/", Dead: true}
	for _, test := range []struct {
		selector Selector
		queue    Prefix
		want     bool
	}{
		{hooks, PrefixOf("hooks/{acme}"), true},
		{hooks, PrefixOf("hooks/acme"), true},
		{hooks, PrefixOf("hooks"), false},
		{hooks, PrefixOf("hooks2/{acme}"), false},
		{hooks, PrefixOf("hooks/{acme}").Companion(), false},
		{hooks, PrefixOf("hooks/" + strings.Repeat("x", 4000)), false},
		{letters, PrefixOf("hooks/{acme}"), false},
		{letters, PrefixOf("hooks/{acme}").Companion(), true},
		{letters, PrefixOf("hooks/acme").Companion(), true},
		{letters, PrefixOf("hooks/acme").Companion().Companion(), false},
		{Selector{NamePrefix: "{acme}/"}, PrefixOf("{acme}/mail"), true},
		{Selector{NamePrefix: "{acme}/"}, PrefixOf("acme"), false},
		{Selector{NamePrefix: "{acme}"}, PrefixOf("acme"), true},
		{Selector{NamePrefix: "{acme}", Dead: true}, PrefixOf("acme").Companion(), true},
		{Selector{NamePrefix: "{ac"}, PrefixOf("{acme}/mail"), true},
		{Selector{NamePrefix: "{ac"}, PrefixOf("acme"), false},
		{Selector{NamePrefix: "{"}, PrefixOf("acme"), false},
		{Selector{NamePrefix: "}"}, PrefixOf("}odd"), false},
		{Selector{Only: PrefixOf("acme")}, PrefixOf("{acme}/mail"), false},
	} {
		if got := test.selector.Contains(test.queue); got != test.want {
			t.Errorf("%+v contains %.40s: got %t, want %t", test.selector, test.queue, got, test.want)
		}
		covers := func(prefix string) bool { return strings.HasPrefix(string(test.queue), prefix) }
		if test.want && !slices.ContainsFunc(test.selector.KeyPrefixes(), covers) {
			t.Errorf("%+v: got the key prefixes %q, want one of %s", test.selector, test.selector.KeyPrefixes(), test.queue)
		}
	}
}

// TestCountInFlightIsBounded: the count reads little more than its limit, however many timers run.
func TestCountInFlightIsBounded(t *testing.T) {
	p, keysRead := PrefixOf("jobs"), 0
	read := func(from, to string, limit int, _ bool) (page []Entry, more bool, _ error) {
		if from < p.Key(Timers, "") || to > p.Key(Timers, Delayed) {
			t.Errorf("got a read from %s to %s, want only visibility timers", from, to)
		}
		keysRead += limit
		return slices.Repeat([]Entry{{Key: p.Key(Timers, "7f"), Lease: 1}}, limit), true, nil
	}
	if got, err := p.CountInFlight(read, 5); got != 5 || err != nil || keysRead > 5+spareKeys {
		t.Errorf("got %d and %v after %d keys, want 5 after at most %d", got, err, keysRead, 5+spareKeys)
	}
}
