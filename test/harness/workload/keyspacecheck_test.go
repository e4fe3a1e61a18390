package workload

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// TestKeyspaceCheck: Check accepts a correct history, and finds each kind of wrong answer.
func TestKeyspaceCheck(t *testing.T) {
	const a, b = keyspacePrefix + "0", keyspacePrefix + "1"
	one, two := etcdVersion{a, "x", 5, 5, 1}, etcdVersion{a, "y", 5, 8, 2}
	both, deleted := etcdVersion{b, "y", 8, 8, 1}, etcdVersion{key: a, mod: 9}
	// All calls in order, and the events of a watch.
	calls := func() []*etcdCall {
		return []*etcdCall{
			{kind: history.Put, keys: []string{a}, value: "x", revision: 5},
			{kind: history.Get, keys: []string{a}, revision: 6, versions: []etcdVersion{one}},
			{kind: history.Put, keys: []string{a, b}, value: "y", conditional: true, expectedRevision: 5, revision: 8},
			{kind: history.Put, keys: []string{a}, value: "z", conditional: true, expectedRevision: 5, rejected: true, revision: 8, versions: []etcdVersion{two}},
			{kind: history.Delete, keys: []string{a}, revision: 9, deleted: 1},
			{kind: history.Range, revision: 9, versions: []etcdVersion{both}},
			{kind: history.Put, keys: []string{b}, value: "u"}, // no answer: the write may still be executed
		}
	}
	events := []etcdVersion{one, two, both, deleted}
	late := etcdVersion{b, "u", 8, 20, 2}
	for _, c := range []struct {
		name   string
		events []etcdVersion
		change func(all []*etcdCall)
		want   string // part of the error; empty: no error
	}{
		{"correct history", events, nil, ""},
		{"a write without an answer was executed", append(slices.Clone(events), late), nil, ""},
		{"it was executed twice", append(slices.Clone(events), late, etcdVersion{b, "u", 8, 21, 3}), nil, "at 20 and at 21"},
		{"an event is missing", []etcdVersion{two, both, deleted}, nil, "follows"},
		{"half of a transaction is missing", []etcdVersion{one, two, deleted}, nil, "its key became"},
		{"a duplicate event", []etcdVersion{one, one, two, both, deleted}, nil, "follows"},
		{"the last event is missing", []etcdVersion{one, two, both}, nil, "its key became"},
		{"a write without a call", append(slices.Clone(events), etcdVersion{b, "v", 8, 20, 2}), nil, "no call has written"},
		{"a stale read", events, func(all []*etcdCall) { all[1].revision = 4; all[1].versions = nil }, "before this read"},
		{"a read of another version", events, func(all []*etcdCall) { all[5].versions = nil }, "the keys were"},
		{"a compare with an old version", events, func(all []*etcdCall) { all[2].expectedRevision = 4 }, "the key had revision 5"},
		{"a write was refused without reason", events, func(all []*etcdCall) { all[3].expectedRevision = 5; all[3].revision = 6 }, "the key had revision 5"},
		{"a write below a seen revision", events, func(all []*etcdCall) { all[1].revision = 8; all[1].versions = []etcdVersion{two} }, "before this write"},
		{"a delete reports no keys", events, func(all []*etcdCall) { all[4].deleted = 0 }, "no call has written"},
		{"a second delete finds nothing", events, func(all []*etcdCall) {
			again := *all[4]
			again.calledAt, again.endedAt, again.conditional, again.deleted = all[5].calledAt, all[5].endedAt, true, 0
			all[5] = &again
		}, ""},
	} {
		all := calls()
		for i, call := range all {
			call.calledAt, call.endedAt = time.Duration(2*i), time.Duration(2*i+1)
		}
		if c.change != nil {
			c.change(all)
		}
		w := Keyspace{calls: all, spans: []*etcdSpan{{afterRevision: 3, upToRevision: 30, events: c.events}}}
		err := w.Check()
		if (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: %v, want %q", c.name, err, c.want)
		}
	}
}
