package workload

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// TestKeyspaceCheck: Check accepts a correct history, and finds each kind of wrong response.
func TestKeyspaceCheck(t *testing.T) {
	const a, b = keyspacePrefix + "0", keyspacePrefix + "1"
	a1, a2 := etcdVersion{a, "x", 5, 5, 1}, etcdVersion{a, "y", 5, 8, 2}
	b1, deleted := etcdVersion{b, "y", 8, 8, 1}, etcdVersion{key: a, mod: 9}

	// All calls in order, and the events of a watch.
	calls := func() []*etcdCall {
		return []*etcdCall{
			{kind: history.Put, keys: []string{a}, value: "x", revision: 5},
			{kind: history.Get, keys: []string{a}, revision: 6, versions: []etcdVersion{a1}},
			{kind: history.Put, keys: []string{a, b}, value: "y", conditional: true, expectedRevision: 5, revision: 8},
			{kind: history.Put, keys: []string{a}, value: "z", conditional: true, expectedRevision: 5, rejected: true, revision: 8, versions: []etcdVersion{a2}},
			{kind: history.Delete, keys: []string{a}, revision: 9, deleted: 1},
			{kind: history.Range, revision: 9, versions: []etcdVersion{b1}},
			{kind: history.Put, keys: []string{b}, value: "u"}, // no response: the write may still be executed
		}
	}
	events := []etcdVersion{a1, a2, b1, deleted}
	late := etcdVersion{b, "u", 8, 20, 2}

	for _, c := range []struct {
		name   string
		events []etcdVersion
		change func(log []*etcdCall)
		want   string // part of the error; empty: no error
	}{
		{"correct history", events, nil, ""},
		{"a write without a response was executed", append(slices.Clone(events), late), nil, ""},
		{"it was executed twice", append(slices.Clone(events), late, etcdVersion{b, "u", 8, 21, 3}), nil, "at 20 and at 21"},
		{"an event is missing", []etcdVersion{a2, b1, deleted}, nil, "follows"},
		{"half of a transaction is missing", []etcdVersion{a1, a2, deleted}, nil, "its key became"},
		{"a duplicate event", []etcdVersion{a1, a1, a2, b1, deleted}, nil, "follows"},
		{"the last event is missing", []etcdVersion{a1, a2, b1}, nil, "its key became"},
		{"a write without a call", append(slices.Clone(events), etcdVersion{b, "v", 8, 20, 2}), nil, "no call has written"},
		{"a stale read", events, func(log []*etcdCall) { log[1].revision = 4; log[1].versions = nil }, "before this read"},
		{"a read of another version", events, func(log []*etcdCall) { log[5].versions = nil }, "the keys were"},
		{"a compare with an old version", events, func(log []*etcdCall) { log[2].expectedRevision = 4 }, "the key had revision 5"},
		{"a write was rejected without reason", events, func(log []*etcdCall) { log[3].expectedRevision = 5; log[3].revision = 6 }, "the key had revision 5"},
		{"a write below a seen revision", events, func(log []*etcdCall) { log[1].revision = 8; log[1].versions = []etcdVersion{a2} }, "before this write"},
		{"a delete reports no keys", events, func(log []*etcdCall) { log[4].deleted = 0 }, "no call has written"},
		{"a second delete finds nothing", events, func(log []*etcdCall) {
			second := *log[4]
			second.calledAt = log[5].calledAt
			second.endedAt = log[5].endedAt
			second.conditional = true
			second.deleted = 0
			log[5] = &second
		}, ""},
	} {
		log := calls()
		for i, call := range log {
			call.calledAt, call.endedAt = time.Duration(2*i), time.Duration(2*i+1)
		}
		if c.change != nil {
			c.change(log)
		}

		w := Keyspace{calls: log, spans: []*etcdSpan{{afterRevision: 3, upToRevision: 30, events: c.events}}}
		err := w.Check()
		if (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s: %v, want %q", c.name, err, c.want)
		}
	}
}
