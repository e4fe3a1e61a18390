package check

import (
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// withTimes returns the operation on key "k" with its times of call and return.
func withTimes(call, end time.Duration, op history.Op) history.Op {
	op.Key = "k"
	op.CalledAt = call
	op.ReturnedAt = end
	return op
}

func put(value string, revision uint64) history.Op {
	return history.Op{Kind: history.Put, Value: value, Revision: revision}
}

func get(value string, revision uint64) history.Op {
	return history.Op{Kind: history.Get, Value: value, Found: true, Revision: revision}
}

func conditionalPut(expect uint64, value string, revision uint64) history.Op {
	op := put(value, revision)
	op.Conditional, op.IfRevision = true, expect
	return op
}

func withOutcome(op history.Op, outcome history.Outcome) history.Op { op.Outcome = outcome; return op }

// TestRegisters checks histories of one key that are linearizable, and others that are not.
func TestRegisters(t *testing.T) {
	missing := history.Op{Kind: history.Get}
	remove := func(found bool, revision uint64) history.Op {
		return history.Op{Kind: history.Delete, Found: found, Revision: revision}
	}

	cases := []struct {
		name    string
		wantErr bool
		ops     []history.Op
	}{
		{"read what was written", false, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, get("a", 5))}},
		{"stale read", true, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, put("b", 6)), withTimes(4, 5, get("a", 5))}},
		{"read of either while they overlap", false, []history.Op{
			withTimes(0, 1, put("a", 5)), withTimes(2, 9, put("b", 6)), withTimes(4, 5, get("a", 5)), withTimes(6, 7, get("b", 6)),
		}},
		{"read goes back", true, []history.Op{
			withTimes(0, 1, put("a", 5)), withTimes(2, 9, put("b", 6)), withTimes(4, 5, get("b", 6)), withTimes(6, 7, get("a", 5)),
		}},
		{"lost write", true, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, missing)}},
		{"deleted", false, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, remove(true, 6)), withTimes(4, 5, missing), withTimes(6, 7, remove(false, 0))}},
		{"delete of nothing that found something", true, []history.Op{withTimes(0, 1, remove(true, 6))}},
		{"revision goes back", true, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, put("b", 4))}},
		{"revision of another version", true, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, get("a", 4))}},
		{"both swaps of one version", true, []history.Op{
			withTimes(0, 1, put("a", 5)), withTimes(2, 9, conditionalPut(5, "b", 6)), withTimes(2, 9, conditionalPut(5, "c", 7)),
		}},
		{"one swap of two", false, []history.Op{
			withTimes(0, 1, put("a", 5)), withTimes(2, 9, conditionalPut(5, "b", 6)),
			withTimes(2, 9, withOutcome(conditionalPut(5, "c", 6), history.Rejected)),
		}},
		{"rejected though it holds", true, []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 3, withOutcome(conditionalPut(5, "b", 5), history.Rejected))}},
		{"created twice", true, []history.Op{withTimes(0, 1, conditionalPut(0, "a", 5)), withTimes(2, 3, conditionalPut(0, "b", 6))}},
		{"unknown and executed", false, []history.Op{
			withTimes(0, 1, withOutcome(put("a", 0), history.Unknown)), withTimes(2, 3, missing), withTimes(4, 5, get("a", 5)),
			withTimes(6, 7, conditionalPut(5, "b", 6)),
		}},
		{"unknown and not executed", false, []history.Op{withTimes(0, 1, withOutcome(put("a", 0), history.Unknown)), withTimes(2, 3, missing)}},
		{"unknown and executed twice", true, []history.Op{
			withTimes(0, 1, withOutcome(put("a", 0), history.Unknown)), withTimes(2, 3, get("a", 5)), withTimes(4, 5, put("b", 6)), withTimes(6, 7, get("a", 7)),
		}},
		{"unknown executed before its call", true, []history.Op{withTimes(0, 1, get("a", 5)), withTimes(2, 3, withOutcome(put("a", 0), history.Unknown))}},
	}

	for _, c := range cases {
		err := Registers(c.ops, time.Minute)
		if (err != nil) != c.wantErr {
			t.Errorf("%s: %v", c.name, err)
		}
		if err != nil && !strings.Contains(err.Error(), "not linearizable") {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}

func withKey(key string, op history.Op) history.Op { op.Key = key; return op }

func rangeOp(pairs ...history.Pair) history.Op { return history.Op{Kind: history.Range, Pairs: pairs} }

// TestRanges checks histories in which a range returns the keys of its tag at one point in time, and others in which it
// does not.
func TestRanges(t *testing.T) {
	const a, b = "{t}a", "{t}b"
	onTag := func(call, end time.Duration, op history.Op) history.Op {
		return withKey("{t}", withTimes(call, end, op))
	}
	onKey := func(key string, call, end time.Duration, op history.Op) history.Op {
		return withKey(key, withTimes(call, end, op))
	}
	a5 := history.Pair{Key: a, Value: "a", Revision: 5}
	a7 := history.Pair{Key: a, Value: "c", Revision: 7}
	b6 := history.Pair{Key: b, Value: "b", Revision: 6}

	cases := []struct {
		name    string
		wantErr bool
		ops     []history.Op
	}{
		{"all that was written", false, []history.Op{onKey(a, 0, 1, put("a", 5)), onKey(b, 2, 3, put("b", 6)), onTag(4, 5, rangeOp(a5, b6))}},
		{"a write is missing", true, []history.Op{onKey(a, 0, 1, put("a", 5)), onKey(b, 2, 3, put("b", 6)), onTag(4, 5, rangeOp(b6))}},
		{"nothing is there", true, []history.Op{onKey(a, 0, 1, put("a", 5)), onTag(4, 5, rangeOp())}},
		{"what no client wrote", true, []history.Op{onTag(4, 5, rangeOp(a5))}},
		{"a later write without an earlier one", true, []history.Op{
			onKey(a, 0, 9, put("a", 5)), onKey(b, 2, 3, put("b", 6)), onKey(a, 4, 5, get("a", 5)), onTag(6, 7, rangeOp(b6)),
		}},
		{"between two writes", false, []history.Op{onKey(a, 0, 9, put("a", 5)), onKey(b, 0, 9, put("b", 6)), onTag(3, 4, rangeOp(a5)), onTag(5, 6, rangeOp(a5, b6))}},
		{"two orders of two writes", true, []history.Op{
			onKey(a, 0, 9, put("a", 5)), onKey(b, 0, 9, put("b", 6)), onTag(3, 4, rangeOp(a5)), onTag(3, 4, rangeOp(b6)),
		}},
		{"revisions of a tag against its order", true, []history.Op{onKey(b, 0, 1, put("b", 6)), onKey(a, 2, 3, put("a", 5))}},
		{"a revision that is learned too late", true, []history.Op{
			onKey(a, 0, 1, put("a", 5)), onKey(b, 2, 3, withOutcome(put("b", 0), history.Unknown)),
			onTag(4, 5, rangeOp(a5, history.Pair{Key: b, Value: "b", Revision: 3})),
		}},
		{"a revision that is learned from a range", true, []history.Op{
			onKey(a, 0, 1, withOutcome(put("c", 0), history.Unknown)), onTag(2, 3, rangeOp(a7)), onKey(a, 4, 5, get("c", 8)),
		}},
	}

	for _, c := range cases {
		if err := Registers(c.ops, time.Minute); (err != nil) != c.wantErr {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}

// TestOverlappingStaleGets: the checker reaches a verdict on many stale gets from one partitioned replica, and still finds
// the one that understates its staleness.
func TestOverlappingStaleGets(t *testing.T) {
	staleGet := func(since, calledAt time.Duration) history.Op {
		op := withTimes(calledAt, calledAt+1, get("b", 6))
		op.Stale, op.Staleness = true, calledAt-since
		return op
	}
	ops := []history.Op{withTimes(0, 1, put("a", 5)), withTimes(2, 9, put("b", 6)), withTimes(4, 5, get("a", 5)), withTimes(10, 11, put("c", 7))}
	for i := range time.Duration(60) {
		ops = append(ops, staleGet(3, 20+i))
	}
	if err := Registers(ops, time.Minute); err != nil {
		t.Error(err)
	}
	if err := Registers(append(ops, staleGet(12, 100)), time.Minute); err == nil || !strings.Contains(err.Error(), "not linearizable") {
		t.Errorf("got %v, want a violation", err)
	}
}
